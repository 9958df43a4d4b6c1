//! Finds the lines of a configuration file that YAML reads otherwise than a person does.
//!
//! They only cause warnings, because etcd accepts them, and so have earlier releases. But a line that asks for a
//! guard [must take effect](super::dropped).

use std::collections::BTreeMap;

use saphyr::ScalarStyle;
use saphyr_parser::{Event, Parser};

use super::table::{self, Kind};
use super::yaml::{self, Value};
use super::{Note, is_ours};
use crate::{flags, misleading};

/// A collection that the parser has entered.
enum Open {
    List,
    Map {
        /// The line of each key so far, by its lower-case spelling.
        lines: BTreeMap<String, usize>,
        /// The key whose value comes next.
        key: Option<String>,
    },
}

/// Returns a warning for each such line.
pub(super) fn find(text: &str) -> Vec<Note> {
    let (mut notes, mut open, mut documents) = (Vec::new(), Vec::new(), 0);
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let line = span.start.line();
        let mut doubt = |why: String| notes.push(Note::Doubtful { line, why });
        match event {
            Event::DocumentStart(_) => documents += 1,
            Event::MappingStart(..) if documents > 1 => {
                doubt("a second document begins here, which is ignored; remove the --- or ... above".into());
                break;
            }
            Event::MappingStart(..) => open.push(Open::Map { lines: BTreeMap::new(), key: None }),
            Event::SequenceStart(..) => open.push(Open::List),
            Event::MappingEnd | Event::SequenceEnd => {
                open.pop();
                take_key(&mut open);
            }
            Event::Alias(_) => drop(take_key(&mut open)),
            Event::Scalar(text, style, ..) => {
                if let Some(Open::Map { lines, key: key @ None }) = open.last_mut() {
                    let name = key.insert(text.to_ascii_lowercase());
                    if let Some(first) = lines.insert(name.clone(), line).filter(|_| name != "<<") {
                        doubt(format!("{name} is also set in line {first}, and only one of them counts"));
                    }
                } else if let Some(why) = of_value(&take_key(&mut open).unwrap_or_default(), &text, style) {
                    doubt(format!("the value {why}"));
                }
            }
            _ => {}
        }
    }
    if documents == 0 {
        notes.push(Note::Doubtful { line: 1, why: "the file has no settings, so all defaults apply".into() });
    }
    notes
}

/// Ends a value, and returns its key if it is in a mapping.
fn take_key(open: &mut [Open]) -> Option<String> {
    match open.last_mut()? {
        Open::Map { key, .. } => key.take(),
        Open::List => None,
    }
}

fn of_value(key: &str, text: &str, style: ScalarStyle) -> Option<&'static str> {
    const CHANGED: &str = "is read as a number or a boolean, which changes it; write it plainly, or put it in quotes";
    let kind = table::find(key).map(|row| row.kind);
    let takes_text = || kind.map_or_else(|| is_ours(key) && !flags::is_switch(key), |kind| kind == Kind::Text);
    match (style, yaml::plain(text)) {
        (ScalarStyle::SingleQuoted, _) => None,
        (ScalarStyle::Plain, Value::Integer(1..)) if kind == Some(Kind::Duration) && text.len() <= 6 => {
            Some("counts nanoseconds; give it a unit, as in 5s")
        }
        (ScalarStyle::Plain, Value::Integer(number)) => {
            (number.to_string() != text.replace('_', "")).then_some(CHANGED)
        }
        (ScalarStyle::Plain, Value::Number(number)) => (number.to_string() != text && takes_text()).then_some(CHANGED),
        (ScalarStyle::Plain, Value::Bool(is)) => (is.to_string() != text && takes_text()).then_some(CHANGED),
        // JSON may have several lines.
        _ if text.starts_with('{') => None,
        (ScalarStyle::Plain, _) => misleading::unquoted(text),
        _ => misleading::quoted(text),
    }
}

#[cfg(test)]
mod tests {
    use crate::etcd_name::{Asked, Note, read};

    fn doubts(file: &str) -> Vec<(usize, String)> {
        let Asked::Serve(_, notes) = read(&["--config-file=f".into()], &[], |_| Ok(file.into())) else {
            panic!("refused: {file}");
        };
        let doubt = |note| if let Note::Doubtful { line, why } = note { Some((line, why)) } else { None };
        notes.into_iter().filter_map(doubt).collect()
    }

    #[test]
    fn lines_that_mislead_are_named() {
        for (second_line, reason) in [
            ("Log-Outputs: stdout", "also set in line 1"),
            ("peer-transport-security: {cert-file: a, cert-file: b}", "also set in line 2"),
            ("name: no", "put it in quotes"),
            ("initial-cluster-token: 1.10", "put it in quotes"),
            ("election-timeout: 01000", "write it plainly"),
            ("grpc-keepalive-timeout: 20", "nanoseconds"),
            ("audit-prefix: [“/a/”]", "curly quote"),
            ("audit-prefix: /a/ /b/", "like a list"),
            ("data-dir: ${HOME}/data", "nothing expands"),
        ] {
            let found = doubts(&format!("log-outputs: [stderr]\n{second_line}\n"));
            assert!(matches!(&found[..], [(2, why)] if why.contains(reason)), "{second_line}: {found:?}");
        }
        assert!(matches!(&doubts("")[..], [(1, why)] if why.contains("no settings")));
        assert!(matches!(&doubts("name: a\n---\naudit-log: b\n")[..], [(3, why)] if why.contains("second document")));
    }

    #[test]
    fn usual_spellings_cause_no_warning() {
        let file = "---\nname: 'no'\nauto-tls: yes\nquota-backend-bytes: 8_589_934_592\ngrpc-keepalive-interval: 0\n\
                    client-transport-security: &tls {cert-file: a}\npeer-transport-security: {<<: *tls, cert-file: b}\n\
                    watch-progress-notify-interval: 5000000000\n---\n";
        assert_eq!(doubts(file), []);
    }
}
