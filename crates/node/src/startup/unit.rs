//! Handles two variables that operators expect a member's systemd unit to obey: `TAILWATER_DATA_DIR`, and the
//! `DAEMON_ARGS` of Debian's etcd.
//!
//! This is not left to the unit's file, because a file and a program of different releases may run together.

use std::env;
use std::path::{Path, PathBuf};

use crate::config::data_dir_of;
use crate::config::roles::Roles;
use crate::data_dir::{choice, has_raft_log};
use crate::flags::Flags;

/// Sets the data directory. Returns a warning for each variable that has no effect.
///
/// # Errors
/// Fails if the member must not start. The message says what to change.
pub fn apply(flags: &mut Flags) -> Result<Vec<String>, String> {
    let is_member = Roles::parse(&flags.roles).is_ok_and(|roles| roles.is_member());
    let Some(own) = env::var_os("STATE_DIRECTORY").map(PathBuf::from).filter(|_| is_member) else {
        return Ok(Vec::new());
    };
    let mut warnings = Vec::new();
    // Any other directory is the operator's own flag, which wins over variables.
    if flags.data_dir.as_ref().is_some_and(|flag| Path::new(flag) == own) {
        let wanted = env::var("TAILWATER_DATA_DIR").ok().and_then(|path| std::path::absolute(path).ok());
        let chosen = choice::choose(&own, wanted.as_ref().unwrap_or(&own)).map_err(|error| format!("{error:#}"))?;
        flags.data_dir = Some(chosen.path.display().to_string());
        warnings.extend(chosen.warning);
    }
    let given: Vec<String> = env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    if let Some(advice) = dropped_flags(&env::var("DAEMON_ARGS").unwrap_or_default(), &given) {
        // The flags may protect the data. But a member that has run without them must stay up, and they may be stale.
        if !has_raft_log(&data_dir_of(flags)) {
            return Err(format!("{advice}. See \"A setting is ignored\" in docs/operating/runbook.md"));
        }
        warnings.push(advice);
    }
    Ok(warnings)
}

/// Says how to convert `DAEMON_ARGS`, unless a drop-in has put its flags on the command line. Values may be secret, so
/// it names only the flags.
fn dropped_flags(daemon_args: &str, given: &[String]) -> Option<String> {
    fn name(word: &str) -> Option<&str> {
        let name = word.strip_prefix('-')?.trim_start_matches('-').split('=').next();
        name.filter(|name| name.starts_with(char::is_alphabetic))
    }
    let is_dropped = |flag: &&str| !given.iter().any(|word| name(word) == Some(flag));
    let variable = |flag: &str| match flag {
        "config-file" => "a variable for each key in --config-file".to_owned(),
        _ => format!("ETCD_{} for --{flag}", flag.to_uppercase().replace('-', "_")),
    };
    let dropped = daemon_args.split_whitespace().filter_map(name).filter(is_dropped);
    let variables: Vec<String> = dropped.map(variable).collect();
    (!variables.is_empty()).then(|| {
        format!(
            "this unit doesn't pass on DAEMON_ARGS, so its flags have no effect, even those for TLS. In the unit's \
             settings, replace that line by {}. A flag without a value becomes \"true\"",
            variables.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_flags_are_named_without_their_values() {
        let daemon_args = "--client-cert-auth -name m1 --discovery-password=secret";
        let advice = dropped_flags(daemon_args, &[]).expect("all are dropped");
        assert!(advice.contains("ETCD_CLIENT_CERT_AUTH for --client-cert-auth, ETCD_NAME for --name, "), "{advice}");
        assert!(!advice.contains("secret"), "{advice}");
        assert_eq!(dropped_flags(daemon_args, &Vec::from_iter(daemon_args.split(' ').map(str::to_owned))), None);
        assert_eq!(dropped_flags(" ", &[]), None);
    }
}
