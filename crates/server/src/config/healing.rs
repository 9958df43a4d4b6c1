//! The settings for members that replace themselves.

use std::path::PathBuf;

use tailwater_model::Member;

use super::roles::Roles;
use super::text_file;
use crate::flags::Flags;
use crate::startup::founding::named_members;

/// Whether and how the membership changes without an operator.
#[derive(Clone, Debug)]
pub(crate) struct Healing {
    pub(crate) is_on: bool,
    /// `--initial-cluster-token`, which the leader and an empty member must share.
    pub(crate) token: String,
    pub(crate) members_file: Option<PathBuf>,
}

impl Healing {
    /// # Errors
    /// Fails if the flags conflict, or the file of members can't be used.
    pub(super) fn from_flags(roles: Roles, flags: &Flags) -> Result<Self, String> {
        let members_file = flags.members_file.as_ref().filter(|path| !path.is_empty()).map(PathBuf::from);
        if members_file.is_some() && !(roles.is_member() && flags.replace_lost_members) {
            return Err("--members-file is for members, and needs --replace-lost-members".into());
        }
        let healing =
            Self { is_on: flags.replace_lost_members, token: flags.initial_cluster_token.clone(), members_file };
        healing.read_members().map(|_| healing)
    }

    /// Returns the members that the file names now, without IDs. Empty if there is no such flag.
    ///
    /// # Errors
    /// Fails if the file can't be used. The message names the flag.
    pub(crate) async fn wanted_members(&self) -> Result<Vec<Member>, String> {
        let healing = self.clone();
        tokio::task::spawn_blocking(move || healing.read_members()).await.map_err(|error| error.to_string())?
    }

    fn read_members(&self) -> Result<Vec<Member>, String> {
        let Some(path) = &self.members_file else { return Ok(Vec::new()) };
        let text = text_file::read("members-file", path)?;
        let entries: Vec<&str> = text.split([',', '\n', '\r']).filter(|entry| !entry.trim().is_empty()).collect();
        let named = named_members("members-file", &entries.join(","))?;
        Ok(named.into_iter().map(|(name, peer_urls)| Member { name, peer_urls, ..Member::default() }).collect())
    }
}
