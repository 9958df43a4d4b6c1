//! Parses `--roles`, which sets the roles that a process runs.

use tailwater_model::KeyRange;
use tailwater_text::list;

/// The components that run in this process. All other setup depends on this choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Roles {
    /// A member that also serves clients. This is the default.
    All,
    /// A member that doesn't serve the client API.
    Consensus,
    /// A node that is not a member. It follows the tail (the stream of changes) and serves clients from memory.
    Fanout,
    /// A node that stores no data and forwards calls to members and fanouts.
    Gateway,
}

impl Roles {
    /// Parses a comma-separated list of roles in any order. `member` and `fanout` imply the roles that those nodes need
    /// to serve clients.
    ///
    /// # Errors
    /// Fails if a role is unknown or the combination is not supported. The message says what to change.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut roles: Vec<&str> = list::items(text).collect();
        roles.sort_unstable();
        roles.dedup();
        match roles[..] {
            ["member" | "all"] | ["consensus", "fanout", "gateway"] => Ok(Self::All),
            ["consensus"] => Ok(Self::Consensus),
            ["fanout"] | ["fanout", "gateway"] => Ok(Self::Fanout),
            ["gateway"] => Ok(Self::Gateway),
            _ => Err(format!(
                "--roles: {text:?} must be member, fanout, gateway, or consensus for a member without clients"
            )),
        }
    }

    /// Whether this process is a member of the cell.
    pub fn is_member(self) -> bool {
        matches!(self, Self::All | Self::Consensus)
    }

    /// Whether this process serves the etcd API.
    pub fn serves_clients(self) -> bool {
        matches!(self, Self::All | Self::Fanout | Self::Gateway)
    }

    /// Returns the role names that this node announces to other nodes.
    pub fn names(self) -> Vec<String> {
        let names: &[&str] = match self {
            Self::All => &["consensus", "fanout", "gateway"],
            Self::Consensus => &["consensus"],
            Self::Fanout => &["fanout", "gateway"],
            Self::Gateway => &["gateway"],
        };
        names.iter().map(|&name| name.to_owned()).collect()
    }
}

/// Parses `--prefixes` into sorted ranges, dropping any prefix that another one covers. An empty result means every
/// key.
///
/// # Errors
/// Fails if the list contains an empty prefix.
pub(crate) fn ranges(prefixes: &str) -> Result<Vec<KeyRange>, String> {
    if prefixes.is_empty() {
        return Ok(Vec::new());
    }
    let mut prefixes: Vec<&str> = list::items(prefixes).collect();
    if prefixes.contains(&"") {
        return Err("--prefixes contains an empty prefix; remove it, or omit the flag to serve all keys".into());
    }
    prefixes.sort_unstable();
    let mut kept: Vec<&str> = Vec::new();
    for prefix in prefixes {
        if kept.last().is_none_or(|last| !prefix.starts_with(last)) {
            kept.push(prefix);
        }
    }
    Ok(kept.into_iter().map(prefix_range).collect())
}

/// Returns the range of all keys with this prefix.
fn prefix_range(prefix: &str) -> KeyRange {
    let mut end = prefix.as_bytes().to_vec();
    // UTF-8 never contains the byte 0xff, so this can't overflow.
    *end.last_mut().expect("the prefix is not empty") += 1;
    KeyRange::from_etcd(prefix.as_bytes().to_vec().into(), end.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_come_in_any_order() {
        assert_eq!(Roles::parse("all"), Ok(Roles::All));
        assert_eq!(Roles::parse("gateway,consensus, fanout"), Ok(Roles::All));
        assert_eq!(Roles::parse("consensus"), Ok(Roles::Consensus));
        assert_eq!(Roles::parse("gateway,fanout"), Ok(Roles::Fanout));
        assert_eq!(Roles::parse("gateway"), Ok(Roles::Gateway));
        assert_eq!((Roles::parse("member"), Roles::parse("fanout")), (Ok(Roles::All), Ok(Roles::Fanout)));
        for wrong in ["", "member,fanout", "consensus,gateway", "all,fanout", "relay"] {
            assert!(Roles::parse(wrong).expect_err(wrong).starts_with("--roles: "), "{wrong}");
        }
    }

    #[test]
    fn prefixes_are_ranges_that_do_not_overlap() {
        assert_eq!(ranges(""), Ok(Vec::new()));
        let span = |start: &'static str, end: &'static str| KeyRange::Span(start.into(), end.into());
        assert_eq!(ranges("/b/,/a/, /a/x/"), Ok(vec![span("/a/", "/a0"), span("/b/", "/b0")]));
        assert_eq!(ranges("/é"), Ok(vec![span("/é", "/ê")]));
        assert!(ranges("/a/,").expect_err("empty").contains("empty prefix"));
    }
}
