//! Suggestions for commands and flags that were mistyped.

use std::borrow::Cow;

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Minimum input length for a suggestion. Shorter input is too ambiguous.
const WORD_MIN: usize = 3;

/// Returns the name that was probably meant: the closest by edit distance, or else the only one that contains all words
/// of `typed`. For example, `quota-bytes` matches `quota-backend-bytes`.
pub(crate) fn nearest<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if typed.len() < WORD_MIN {
        return None;
    }
    let known: Vec<&str> = known.collect();
    let measured = known.iter().map(|name| (distance(typed, name), *name));
    if let Some((changes, name)) = measured.min_by_key(|(changes, _)| *changes)
        && changes <= 1 + typed.len() / 5
    {
        return Some(name);
    }
    let has_all = |name: &&&str| typed.split('-').all(|part| name.split('-').any(|word| word.starts_with(part)));
    let mut having = known.iter().filter(has_all);
    having.next().filter(|_| having.next().is_none()).copied()
}

/// Returns the edit distance, counting insertions, deletions, substitutions and swaps of adjacent characters.
fn distance(one: &str, other: &str) -> usize {
    let (one, other): (Vec<char>, Vec<char>) = (one.chars().collect(), other.chars().collect());
    let mut rows = vec![(0..=other.len()).collect::<Vec<_>>()];
    for (i, a) in one.iter().enumerate() {
        let mut row = vec![i + 1];
        for (j, b) in other.iter().enumerate() {
            let mut least = (rows[i][j] + usize::from(a != b)).min(rows[i][j + 1] + 1).min(row[j] + 1);
            if i > 0 && j > 0 && one[i - 1] == *b && other[j - 1] == *a {
                least = least.min(rows[i - 1][j - 1] + 1);
            }
            row.push(least);
        }
        rows.push(row);
    }
    rows[one.len()][other.len()]
}

/// Adds a suggestion to an error, if there is a likely match. `root` is the top-level command, and `arguments` is the
/// command line.
pub(super) fn suggest(error: &mut clap::Error, root: &clap::Command, arguments: &[String]) {
    let Some(ContextValue::String(typed)) = error.get(match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => return,
    }) else {
        return;
    };
    let mut command = root;
    for argument in arguments {
        let Some(inner) = command.find_subcommand(argument) else { break };
        command = inner;
    }
    if let Some(meant) = meant(&whole(typed, arguments), error.kind(), command) {
        let tip = format!("did you mean {meant}?");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
}

/// Returns the full flag name without dashes or value. For `-data-dir=x`, clap reports only `-d`.
fn whole(typed: &str, arguments: &[String]) -> String {
    let is_short = typed.len() == 2 && typed.starts_with('-');
    let longer = arguments.iter().find(|argument| is_short && argument.starts_with(typed));
    let argument: Cow<'_, str> = longer.map_or(typed.into(), |argument| argument.as_str().into());
    argument.trim_start_matches('-').split('=').next().unwrap_or_default().to_owned()
}

fn meant(typed: &str, kind: ErrorKind, command: &clap::Command) -> Option<String> {
    if kind == ErrorKind::InvalidSubcommand {
        let clients = if command.get_name() == "tailwater" { tailwater_ctl::OWN_NAMES } else { &[] };
        let known = command.get_subcommands().map(clap::Command::get_name).chain(clients.iter().copied());
        let name = nearest(typed, known)?;
        return Some(format!("{} {name}", command.get_bin_name().unwrap_or(command.get_name())));
    }
    if let Some(name) = nearest(typed, command.get_arguments().filter_map(clap::Arg::get_long)) {
        return Some(format!("--{name}"));
    }
    // Users coming from etcd tend to omit `serve`.
    let serve = command.find_subcommand("serve")?;
    let name = nearest(typed, serve.get_arguments().filter_map(clap::Arg::get_long))?;
    Some(format!("{} serve --{name}", command.get_name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_is_found() {
        let known = ["data-dir", "name", "listen-client-urls", "listen-peer-urls", "quota-backend-bytes", "status"];
        for (typed, meant) in [
            ("data-dri", Some("data-dir")),
            ("datadir", Some("data-dir")),
            ("data", Some("data-dir")),
            ("listen-client-url", Some("listen-client-urls")),
            ("quota-bytes", Some("quota-backend-bytes")),
            ("stat", Some("status")),
            ("listen", None),
            ("nope", None),
            ("", None),
            ("d", None),
        ] {
            assert_eq!(nearest(typed, known.into_iter()), meant, "{typed}");
        }
    }
}
