//! `--config-file`: a YAML or JSON file that maps flag names to values and has sections for TLS and discovery.

use tailwater_text::spelling;

use super::dropped::Dropped;
use super::table::{self, Kind};
use super::yaml::{self, Value};

const CLIENT_SECTION: &str = "client-transport-security";
const PEER_SECTION: &str = "peer-transport-security";

/// Each key of a TLS section, with the matching client flag and peer flag.
const SECURITY: &[(&str, &str, &str)] = &[
    ("cert-file", "cert-file", "peer-cert-file"),
    ("key-file", "key-file", "peer-key-file"),
    ("client-cert-file", "client-cert-file", "peer-client-cert-file"),
    ("client-key-file", "client-key-file", "peer-client-key-file"),
    ("client-cert-auth", "client-cert-auth", "peer-client-cert-auth"),
    ("trusted-ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
    ("auto-tls", "auto-tls", "peer-auto-tls"),
    ("allowed-cn", "", "peer-cert-allowed-cn"),
    ("allowed-cns", "", "peer-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    ("allowed-hostnames", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    ("skip-client-san-verification", "", "peer-skip-client-san-verification"),
];

/// The path of each key in the discovery section, with the matching flag.
const DISCOVERY: &[(&str, &str)] = &[
    ("discovery-config.token", "discovery-token"),
    ("discovery-config.client.endpoints", "discovery-endpoints"),
    ("discovery-config.client.dial-timeout", "discovery-dial-timeout"),
    ("discovery-config.client.request-timeout", "discovery-request-timeout"),
    ("discovery-config.client.keepalive-time", "discovery-keepalive-time"),
    ("discovery-config.client.keepalive-timeout", "discovery-keepalive-timeout"),
    ("discovery-config.client.secure.cert", "discovery-cert"),
    ("discovery-config.client.secure.key", "discovery-key"),
    ("discovery-config.client.secure.cacert", "discovery-cacert"),
    ("discovery-config.client.secure.insecure-transport", "discovery-insecure-transport"),
    ("discovery-config.client.secure.insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
    ("discovery-config.client.auth.username", "discovery-user"),
    ("discovery-config.client.auth.password", "discovery-password"),
];

/// The parsed configuration file: its flags with their values, and any unknown keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileFlags {
    /// The name and value of each flag that the file sets.
    pub flags: Vec<(String, String)>,
    pub(crate) unknown: Vec<String>,
}

/// Parses a file. Keys are case-insensitive. An empty value means the default.
///
/// # Errors
/// Fails if the file is not valid YAML, or contains an unsupported value.
pub fn read(file: &str) -> Result<FileFlags, String> {
    let mut found = FileFlags::default();
    let entries = match yaml::load(file)? {
        Value::Nothing => return Ok(found),
        Value::Map(entries) => sorted(entries),
        _ => return Err("the file is not a YAML mapping".into()),
    };
    for (key, value) in entries {
        match key.to_ascii_lowercase().as_str() {
            CLIENT_SECTION => security(&key, value, |row| row.1, &mut found)?,
            PEER_SECTION => security(&key, value, |row| row.2, &mut found)?,
            "discovery-config" => discovery(&key, value, &mut found)?,
            flag => add(&key, flag, &value, &mut found)?,
        }
    }
    Ok(found)
}

/// Returns every guard that a person would find in the file, also under a misspelt or repeated key, and in a second
/// document.
pub(super) fn guards(file: &str) -> Vec<Dropped> {
    let mut found = Vec::new();
    for (key, value) in yaml::entries_as_written(file) {
        let name = key.to_ascii_lowercase();
        match (spelling::nearest(&name, [CLIENT_SECTION, PEER_SECTION].into_iter()), &value) {
            (Some(section), Value::Map(entries)) => found.extend(entries.iter().filter_map(|(inner, value)| {
                let names = flags_in_section(&inner.to_ascii_lowercase(), section == PEER_SECTION);
                names.iter().find_map(|name| guard(&format!("{key}.{inner}"), name, value))
            })),
            _ => found.extend(guard(&key, &name, &value)),
        }
    }
    found
}

fn guard(key: &str, name: &str, value: &Value) -> Option<Dropped> {
    let advice = format!("in the configuration file, {key} is misspelt, misplaced or overridden. Correct or remove it");
    // As in etcd, a file can't name another one.
    Dropped::new(name, &text_of(value, None)?, &advice).filter(|guard| !guard.is_file())
}

/// Returns the flags that a key of a TLS section may stand for, the most likely one first.
fn flags_in_section(key: &str, is_peer: bool) -> Vec<String> {
    let flag_of = |key: &str| {
        let (_, client, peer) = SECURITY.iter().find(|row| row.0 == key)?;
        Some((*if is_peer { peer } else { client }).to_owned())
    };
    if let Some(flag) = flag_of(key) {
        return vec![flag];
    }
    let whole = if is_peer { format!("peer-{key}") } else { key.to_owned() };
    let nearest = spelling::nearest(key, SECURITY.iter().map(|row| row.0)).and_then(flag_of);
    [Some(whole), nearest, Some(key.to_owned())].into_iter().flatten().collect()
}

/// Sorts lower-case keys last, so that `name` overrides `Name`.
fn sorted(mut entries: Vec<(String, Value)>) -> Vec<(String, Value)> {
    entries.sort_by_key(|(key, _)| !key.contains(|letter: char| letter.is_ascii_uppercase()));
    entries
}

fn security(
    section: &str,
    value: Value,
    side: impl Fn(&(&str, &'static str, &'static str)) -> &'static str,
    found: &mut FileFlags,
) -> Result<(), String> {
    let entries = match value {
        Value::Nothing => return Ok(()),
        Value::Map(entries) => sorted(entries),
        _ => return Err(format!("{section} is not a YAML mapping")),
    };
    for (key, value) in entries {
        let row = SECURITY.iter().find(|row| row.0 == key.to_ascii_lowercase());
        match row.map(&side) {
            None => found.unknown.push(format!("{section}.{key}")),
            Some("") if text_of(&value, None).is_none_or(|text| text.is_empty() || text == "false") => {}
            // Ignoring this key would admit clients that the file is meant to keep out.
            Some("") => return Err(format!("{section}.{key} is not supported")),
            Some(flag) => add(&key, flag, &value, found)?,
        }
    }
    Ok(())
}

/// Reads the part of the discovery section at `path`.
fn discovery(path: &str, value: Value, found: &mut FileFlags) -> Result<(), String> {
    match (DISCOVERY.iter().find(|(known, _)| known.eq_ignore_ascii_case(path)), value) {
        (Some((_, flag)), value) => add(path, flag, &value, found)?,
        (None, Value::Map(entries)) => {
            for (key, value) in sorted(entries) {
                discovery(&format!("{path}.{key}"), value, found)?;
            }
        }
        (None, Value::Nothing) => {}
        (None, _) => found.unknown.push(path.to_owned()),
    }
    Ok(())
}

fn add(key: &str, flag: &str, value: &Value, found: &mut FileFlags) -> Result<(), String> {
    let row = table::find(flag);
    let text = match value {
        Value::Nothing => return Ok(()),
        value => text_of(value, row.map(|row| row.kind)),
    };
    match text {
        Some(text) if text.is_empty() => {}
        _ if row.is_none() && !super::is_ours(flag) => found.unknown.push(key.to_owned()),
        Some(text) => found.flags.push((flag.to_owned(), text)),
        None => return Err(format!("{key} must be a single value or a list")),
    }
    Ok(())
}

/// Converts a value to flag syntax. Lists are joined with commas, and integer durations are in nanoseconds.
fn text_of(value: &Value, kind: Option<Kind>) -> Option<String> {
    match value {
        Value::List(parts) => {
            let parts: Option<Vec<_>> = parts.iter().map(|part| text_of(part, None)).collect();
            parts.map(|parts| parts.join(","))
        }
        Value::Text(text) => Some(text.clone()),
        Value::Bool(is) => Some(is.to_string()),
        Value::Integer(number) if kind == Some(Kind::Duration) => Some(format!("{number}ns")),
        Value::Integer(number) => Some(number.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::Nothing | Value::Map(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(text: &str) -> Vec<(String, String)> {
        read(text).expect("readable").flags
    }

    fn pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
        expected.iter().map(|(flag, value)| ((*flag).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn file_keys_map_to_flags() {
        let text = "# comment\nname: 'a'\nsnapshot-count: 10000\nstrict-reconfig-check: false\n\
                    watch-progress-notify-interval: 5000000000\nlog-outputs: [stderr, 'file']\n\
                    client-transport-security:\n  cert-file: c.pem\n  client-cert-auth: true\n\
                    peer-transport-security:\n  cert-file: p.pem\n  allowed-cn:\n    - x\n    - z\n\
                    discovery:\nwhatever: 5\n";
        let read = read(text).expect("readable");
        let expected = pairs(&[
            ("name", "a"),
            ("snapshot-count", "10000"),
            ("strict-reconfig-check", "false"),
            ("watch-progress-notify-interval", "5000000000ns"),
            ("log-outputs", "stderr,file"),
            ("cert-file", "c.pem"),
            ("client-cert-auth", "true"),
            ("peer-cert-file", "p.pem"),
            ("peer-cert-allowed-cn", "x,z"),
        ]);
        assert_eq!(read, FileFlags { flags: expected, unknown: vec!["whatever".into()] });
    }

    #[test]
    fn json_and_empty_files_are_accepted() {
        assert_eq!(flags("{\"name\": \"j\", \"roles\": \"all\"}"), pairs(&[("name", "j"), ("roles", "all")]));
        assert_eq!(flags(""), []);
        assert_eq!(flags("# nothing\n"), []);
    }

    #[test]
    fn invalid_configuration_is_rejected() {
        for bad in ["[1, 2]", "name: {b: c}", "<<: 1", "a: [", "client-transport-security:\n  allowed-cn: x\n"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn alternative_spellings_are_accepted() {
        let text = "Name: a\nDATA-DIR: d\ndata-dir: e\nStrict-Reconfig-Check: off\nquota-backend-bytes: 8_589_934_592\n\
                    initial-cluster-token: ''\nlog-level: INFO\nname: b\nClient-Transport-Security:\n  Cert-File: c\n";
        let expected = pairs(&[
            ("name", "a"),
            ("data-dir", "d"),
            ("strict-reconfig-check", "false"),
            ("cert-file", "c"),
            ("data-dir", "e"),
            ("quota-backend-bytes", "8589934592"),
            ("log-level", "INFO"),
            ("name", "b"),
        ]);
        assert_eq!(flags(text), expected);
    }

    #[test]
    fn discovery_section_maps_to_flags() {
        assert!(DISCOVERY.iter().all(|(_, flag)| table::find(flag).is_some()));
        let text = "discovery-config: {token: t, client: {endpoints: [a, b], dial-timeout: 5, auth: {username: u}}}";
        let expected = [
            ("discovery-token", "t"),
            ("discovery-endpoints", "a,b"),
            ("discovery-dial-timeout", "5ns"),
            ("discovery-user", "u"),
        ];
        assert_eq!(flags(text), pairs(&expected));
    }

    #[test]
    fn unknown_sections_are_reported_and_can_be_merged() {
        let expected = FileFlags { flags: pairs(&[("name", "a")]), unknown: vec!["common".into()] };
        assert_eq!(read("common: &c {name: a}\n<<: *c"), Ok(expected));
        for text in ["<<: {name: b}\nname: a", "name: b\n<<: {name: a}", "<<: [{name: a}, {name: b}]"] {
            assert_eq!(flags(text), pairs(&[("name", "a")]), "{text}");
        }
    }
}
