//! Settings for healing, the automatic replacement of lost members.

use std::path::PathBuf;

use tailwater_model::Member;
use tailwater_text::list;

use super::founding::named_members;
use crate::flags::Flags;
use crate::roles::Roles;
use crate::text_file;

/// Whether and how the membership changes without operator intervention.
#[derive(Clone, Debug)]
pub struct Healing {
    /// Whether lost members are replaced.
    pub is_on: bool,
    /// `--initial-cluster-token`, which the leader and an empty member must share.
    pub token: String,
    /// The names in `--initial-cluster`. Empty if it is missing or malformed, which an existing data directory allows.
    pub initial_names: Vec<String>,
    /// The file that names the members which the cluster should have.
    pub members_file: Option<PathBuf>,
}

impl Healing {
    /// # Errors
    /// Fails if the flags conflict, or `--members-file` can't be used.
    pub(super) fn from_flags(roles: Roles, flags: &Flags) -> Result<Self, String> {
        let members_file = flags.members_file.as_ref().filter(|path| !path.is_empty()).map(PathBuf::from);
        if members_file.is_some() && !(roles.is_member() && flags.replace_lost_members) {
            return Err("--members-file can only be used on a member, and requires --replace-lost-members".into());
        }
        let named = flags.initial_cluster.as_ref().and_then(|text| named_members("initial-cluster", text).ok());
        let healing = Self {
            is_on: flags.replace_lost_members,
            token: flags.initial_cluster_token.clone(),
            initial_names: named.unwrap_or_default().into_keys().collect(),
            members_file,
        };
        healing.read_members().map(|_| healing)
    }

    /// Returns the members currently listed in `--members-file`, without IDs. Empty if the flag isn't set.
    ///
    /// # Errors
    /// Fails if the file can't be used. The message names the flag.
    pub async fn wanted_members(&self) -> Result<Vec<Member>, String> {
        let healing = self.clone();
        tokio::task::spawn_blocking(move || healing.read_members()).await.map_err(|error| error.to_string())?
    }

    fn read_members(&self) -> Result<Vec<Member>, String> {
        let Some(path) = &self.members_file else { return Ok(Vec::new()) };
        let text = text_file::read("members-file", path)?;
        let entries: Vec<_> = list::lines(&text).flat_map(list::non_empty).collect();
        let named = named_members("members-file", &entries.join(","))?;
        Ok(named.into_iter().map(|(name, peer_urls)| Member { name, peer_urls, ..Member::default() }).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_is_commented_out_is_not_wanted() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let members_file = Some(file.path().into());
        let healing = Healing { is_on: true, token: String::new(), initial_names: Vec::new(), members_file };
        let names = |text: &str| {
            std::fs::write(&file, text).expect("written");
            healing.read_members().map(|members| Vec::from_iter(members.into_iter().map(|member| member.name)))
        };
        let text = "\u{feff}# zone 1, rack 2\r\na=http://a:1, b#2=http://b:1, # new\r\n#c=http://c:1\r\n";
        assert_eq!(names(text), Ok(vec!["a".to_owned(), "b#2".to_owned()]));
        assert!(names("#a=http://a:1").is_err(), "a file without members must not remove them all");
    }
}
