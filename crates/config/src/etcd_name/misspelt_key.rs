//! Detects configuration keys that differ from a known key only in `_`, `-` or letter case.

use tailwater_data_dir::DataDir;

use super::{Note, table};
use crate::data_dir_of;
use crate::flags::{self, Flags};
use crate::roles::Roles;

/// Returns the warning for an unknown key.
pub(super) fn note(key: String) -> Note {
    let letters = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase();
    let mut known = flags::names().into_iter().chain(table::ROWS.iter().map(|row| row.name.to_owned()));
    match known.find(|name| letters(name) == letters(&key)) {
        Some(meant) => Note::Misspelt { key, meant },
        None => Note::Unknown { key },
    }
}

/// Refuses to found a cluster if one of Tailwater's own keys is misspelt, such as `follow_etcd`. A misspelt etcd key
/// only causes a warning, because etcd ignores it. On later starts, any misspelt key only causes a warning, because
/// earlier releases ignored Tailwater's misspelt keys too.
///
/// # Errors
/// Fails with a message that names the correct key.
pub fn check_founding(flags: &Flags, notes: &[Note]) -> Result<(), String> {
    let Some((key, meant)) = notes.iter().find_map(|note| match note {
        Note::Misspelt { key, meant } if table::find(meant).is_none() => Some((key, meant)),
        _ => None,
    }) else {
        return Ok(());
    };
    let may_found = Roles::parse(&flags.roles)?.is_member() && flags.initial_cluster_state == "new";
    if may_found && !DataDir::is_founded(&data_dir_of(flags)) {
        return Err(format!("the configuration file has the unknown key {key:?}; change it to {meant}, or remove it"));
    }
    Ok(())
}
