//! Handles two variables that operators expect a systemd unit to obey: a member's `TAILWATER_DATA_DIR`, and the
//! `DAEMON_ARGS` of Debian's etcd.
//!
//! This is not left to the unit's file, because a file and a program of different releases may run together.

pub mod served;

use std::env;
use std::path::{Path, PathBuf};

use tailwater_data_dir::choice::{self, BothHoldData, Choice};
use tailwater_data_dir::has_raft_log;

use crate::allowed::Unsafe;
use crate::data_dir_of;
use crate::etcd_name::dropped::Dropped;
use crate::flags::Flags;
use crate::roles::Roles;

const SEE: &str = "See \"A setting is ignored\" in docs/operating/runbook.md";

/// Sets the data directory. Returns a warning for each variable that has no effect.
///
/// # Errors
/// Fails if the node must not start. The message says what to change.
pub fn apply(flags: &mut Flags) -> Result<Vec<String>, String> {
    let Some(own) = env::var_os("STATE_DIRECTORY").map(PathBuf::from) else { return Ok(Vec::new()) };
    let given: Vec<String> = env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let daemon_args = env::var_os("DAEMON_ARGS").unwrap_or_default();
    let daemon_args = daemon_args.to_string_lossy();
    let dropped = dropped_flags(&daemon_args, &given);
    let advice = advice(&dropped);
    let refusal = format!("{advice}. {SEE}");
    let mut guards = dropped.iter().filter_map(|(name, value)| Dropped::new(name, value, &refusal));
    guards.try_for_each(|guard| guard.check(flags))?;
    if !Roles::parse(&flags.roles).is_ok_and(|roles| roles.is_member()) {
        return Ok(Vec::new());
    }
    let mut warnings = Vec::new();
    // Any other directory is the operator's own flag, which wins over variables.
    if flags.data_dir.as_ref().is_some_and(|flag| Path::new(flag) == own) {
        let wanted = env::var("TAILWATER_DATA_DIR").ok().and_then(|path| std::path::absolute(path).ok());
        let allows_old_data = flags.allow_unsafe.contains(&Unsafe::OldData);
        let chosen = choose(&own, wanted.as_ref().unwrap_or(&own), allows_old_data)?;
        flags.data_dir = Some(chosen.path.display().to_string());
        warnings.extend(chosen.warning);
    }
    if !dropped.is_empty() {
        // A member that has run without the other flags must stay up, and they may be stale.
        if !has_raft_log(&data_dir_of(flags)) {
            return Err(refusal);
        }
        warnings.push(advice);
    }
    Ok(warnings)
}

fn choose(own: &Path, wanted: &Path, allows_old_data: bool) -> Result<Choice, String> {
    choice::choose(own, wanted, allows_old_data)
        .map_err(|error| if error.is::<BothHoldData>() { Unsafe::OldData.refusal(error) } else { format!("{error:#}") })
}

/// Returns the names and values of the flags in `DAEMON_ARGS`, unless a drop-in has put them on the command line.
fn dropped_flags<'a>(daemon_args: &'a str, given: &[String]) -> Vec<(&'a str, &'a str)> {
    fn name(word: &str) -> Option<&str> {
        let name = word.strip_prefix('-')?.trim_start_matches('-').split('=').next();
        name.filter(|name| name.starts_with(char::is_alphabetic))
    }
    let words: Vec<&str> = daemon_args.split_whitespace().collect();
    let flags = words.iter().enumerate().filter_map(|(at, word)| {
        let next = words.get(at + 1).copied().filter(|next| name(next).is_none());
        let value = word.split_once('=').map(|(_, value)| value).or(next).unwrap_or("true");
        Some((name(word)?, value.trim_matches(['"', '\''])))
    });
    flags.filter(|(flag, _)| !given.iter().any(|word| name(word) == Some(flag))).collect()
}

/// Says how to convert `DAEMON_ARGS`. Values may be secret, so it names only the flags.
fn advice(dropped: &[(&str, &str)]) -> String {
    let variable = |&(flag, _): &(&str, &str)| match flag {
        "config-file" => "a variable for each key in --config-file".to_owned(),
        _ => format!("ETCD_{} for --{flag}", flag.to_uppercase().replace('-', "_")),
    };
    format!(
        "this unit doesn't pass on DAEMON_ARGS. In the unit's settings, replace that line by {}. A flag without a \
         value becomes \"true\"",
        Vec::from_iter(dropped.iter().map(variable)).join(", ")
    )
}

#[cfg(test)]
mod tests {
    use tailwater_data_dir::IDENTITY_FILE;

    use super::*;

    #[test]
    fn the_refusal_of_two_directories_with_data_names_the_way_out() {
        let [own, wanted] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        for directory in [&own, &wanted] {
            std::fs::write(directory.path().join(IDENTITY_FILE), "").expect("written");
        }
        let refusal = choose(own.path(), wanted.path(), false).err().expect("both hold data");
        assert!(refusal.ends_with("--allow-unsafe=old-data"), "{refusal}");
    }

    #[test]
    fn dropped_flags_are_named_without_their_values() {
        let daemon_args = "--client-cert-auth -name m1 --discovery-password='secret'";
        let dropped = dropped_flags(daemon_args, &[]);
        assert_eq!(dropped, [("client-cert-auth", "true"), ("name", "m1"), ("discovery-password", "secret")]);
        let advice = advice(&dropped);
        assert!(advice.contains("ETCD_CLIENT_CERT_AUTH for --client-cert-auth, ETCD_NAME for --name, "), "{advice}");
        assert!(!advice.contains("secret"), "{advice}");
        assert_eq!(dropped_flags(daemon_args, &Vec::from_iter(daemon_args.split(' ').map(str::to_owned))), []);
        assert_eq!(dropped_flags(" ", &[]), []);
    }
}
