//! Validates flag values with the same rules and messages as Go's flag package and etcd's flag types.

use tailwater_text::{duration, list};

use super::table::{GATES, Kind};
use crate::urls::{authority, with_small_scheme};

/// Checks that `text` is a valid value for a flag of this kind.
///
/// # Errors
/// Fails if the value is invalid. The error is the text that Go prints after "invalid value … for flag …: ".
pub(super) fn check(kind: Kind, text: &str) -> Result<(), String> {
    let parsed = |is_right: bool| if is_right { Ok(()) } else { Err("parse error".to_owned()) };
    match kind {
        Kind::Text => Ok(()),
        Kind::Bool => parsed(boolean(text).is_some()),
        Kind::Int => parsed(text.parse::<i64>().is_ok()),
        Kind::Uint => parsed(text.parse::<u64>().is_ok()),
        Kind::Duration => parsed(duration::parse(text).is_ok()),
        Kind::Urls if text.is_empty() => Ok(()),
        Kind::Urls => list::items(text).try_for_each(|url| check_url(&with_small_scheme(url))),
        Kind::Choice(choices) if choices.contains(&text) => Ok(()),
        Kind::Choice(_) => Err("invalid value".into()),
        Kind::Gates => gates(text).map(drop),
    }
}

/// Parses a boolean as Go does.
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a list of feature gates and their values.
///
/// # Errors
/// Fails if a gate is unknown to etcd or has no valid value.
pub(super) fn gates(text: &str) -> Result<Vec<(&'static str, bool)>, String> {
    let mut set = Vec::new();
    for part in list::items(text).filter(|part| !part.is_empty()) {
        let Some((name, value)) = part.split_once('=') else { return Err(format!("missing bool value for {part}")) };
        let known = GATES.iter().find(|(gate, _)| *gate == name);
        let (gate, _) = known.ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
        let value = boolean(value).ok_or_else(|| format!("invalid value of {name}={value}"))?;
        set.push((*gate, value));
    }
    Ok(set)
}

fn check_url(url: &str) -> Result<(), String> {
    let Some((scheme, rest)) = url.split_once("://") else {
        return Err(format!("parse {url:?}: first path segment in URL cannot contain colon"));
    };
    if !["http", "https", "unix", "unixs"].contains(&scheme) {
        return Err(format!("URL scheme must be http, https, unix, or unixs: {url}"));
    }
    if scheme.starts_with("unix") {
        return Ok(());
    }
    if rest.contains('/') {
        return Err(format!("URL must not contain a path: {url}"));
    }
    if authority(url).is_none() {
        return Err(format!("URL address does not have the form \"host:port\": {url}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_errors_match_etcd() {
        for (kind, text) in [
            (Kind::Bool, "T"),
            (Kind::Uint, "7"),
            (Kind::Int, "-1"),
            (Kind::Duration, "1h30m"),
            (Kind::Urls, "http://127.0.0.1:1,https://localhost:2,unix:///run/a.sock"),
            (Kind::Gates, "InitialCorruptCheck=true,AllAlpha=false"),
            (Kind::Choice(&["new"]), "new"),
        ] {
            assert_eq!(check(kind, text), Ok(()), "{text}");
        }
        for (kind, text, reason) in [
            (Kind::Bool, "maybe", "parse error"),
            (Kind::Uint, "-1", "parse error"),
            (Kind::Int, "1.5", "parse error"),
            (Kind::Duration, "5", "parse error"),
            (Kind::Urls, "127.0.0.1:1", "parse \"127.0.0.1:1\": first path segment in URL cannot contain colon"),
            (Kind::Urls, "http://localhost", "URL address does not have the form \"host:port\": http://localhost"),
            (Kind::Urls, "http://fd00::2:1", "URL address does not have the form \"host:port\": http://fd00::2:1"),
            (Kind::Urls, "http://1.1.1.1:1/x", "URL must not contain a path: http://1.1.1.1:1/x"),
            (Kind::Urls, "ftp://h:1", "URL scheme must be http, https, unix, or unixs: ftp://h:1"),
            (Kind::Gates, "Foo=true", "unrecognized feature gate: Foo"),
            (Kind::Gates, "Foo", "missing bool value for Foo"),
            (Kind::Choice(&["new"]), "foo", "invalid value"),
        ] {
            assert_eq!(check(kind, text), Err(reason.to_owned()), "{text}");
        }
    }
}
