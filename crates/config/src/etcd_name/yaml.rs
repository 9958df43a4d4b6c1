//! Parses YAML as etcd does: YAML 1.1, with its many ways to spell a boolean.

use saphyr::{ScalarStyle, Yaml, YamlLoader};
use saphyr_parser::{Event, Parser};

/// A YAML value.
#[derive(Debug, PartialEq)]
pub(super) enum Value {
    Nothing,
    Text(String),
    Bool(bool),
    Integer(i128),
    Number(f64),
    List(Vec<Value>),
    /// Entries in file order. For duplicate keys, the last one wins.
    Map(Vec<(String, Value)>),
}

/// Reads the first document of a file.
///
/// # Errors
/// Fails if the YAML syntax is invalid.
pub(super) fn load(text: &str) -> Result<Value, String> {
    let mut loader = YamlLoader::<Yaml<'_>>::default();
    loader.early_parse(false);
    loader.allow_duplicate_keys(true);
    let loaded = Parser::new_from_str(text).load(&mut loader, true);
    if let Some(error) = loaded.err().or_else(|| loader.error().cloned()) {
        return Err(format!("error converting YAML to JSON: {error}"));
    }
    loader.into_documents().first().map_or(Ok(Value::Nothing), value)
}

/// Returns the entries of all documents, with every repeated key. An alias becomes an empty mapping.
pub(super) fn entries_as_written(text: &str) -> Vec<(String, Value)> {
    // The items of the innermost open collection, and those of the collections around it.
    let (mut items, mut outer) = (Vec::new(), Vec::new());
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        let mut close = || std::mem::replace(&mut items, outer.pop().unwrap_or_default());
        let item = match event {
            Event::Scalar(text, ScalarStyle::Plain, _, None) => plain(&text),
            Event::Scalar(text, ..) => Value::Text(text.into_owned()),
            Event::Alias(_) => Value::Map(Vec::new()),
            Event::SequenceEnd => Value::List(close()),
            Event::MappingEnd => Value::Map(paired(close())),
            Event::SequenceStart(..) | Event::MappingStart(..) => {
                outer.push(std::mem::take(&mut items));
                continue;
            }
            _ => continue,
        };
        items.push(item);
    }
    items
        .into_iter()
        .flat_map(|document| if let Value::Map(entries) = document { entries } else { Vec::new() })
        .collect()
}

/// Makes entries of keys and values that alternate.
fn paired(items: Vec<Value>) -> Vec<(String, Value)> {
    let (mut items, mut entries) = (items.into_iter(), Vec::new());
    while let (Some(key), Some(value)) = (items.next(), items.next()) {
        if let Value::Text(key) = key {
            entries.push((key, value));
        }
    }
    entries
}

fn value(node: &Yaml<'_>) -> Result<Value, String> {
    Ok(match node {
        Yaml::Representation(text, ScalarStyle::Plain, None) => plain(text),
        Yaml::Representation(text, ..) => Value::Text(text.to_string()),
        Yaml::Sequence(nodes) => Value::List(nodes.iter().map(value).collect::<Result<_, _>>()?),
        Yaml::Mapping(entries) => {
            let mut map = Vec::new();
            for (key, node) in entries {
                match key {
                    Yaml::Representation(text, ScalarStyle::Plain, _) if text == "<<" => merge(&mut map, value(node)?)?,
                    Yaml::Representation(text, ..) => set(&mut map, text.to_string(), value(node)?),
                    _ => return Err("a YAML key is not a string".into()),
                }
            }
            Value::Map(map)
        }
        Yaml::Tagged(_, node) => value(node)?,
        Yaml::Value(_) | Yaml::Alias(_) | Yaml::BadValue => Value::Nothing,
    })
}

/// Applies a YAML merge key (`<<`). As in etcd, merged entries override entries that appear earlier in the mapping. If
/// a list of mappings is merged, the first one takes precedence.
fn merge(map: &mut Vec<(String, Value)>, merged: Value) -> Result<(), String> {
    match merged {
        Value::Map(entries) => {
            for (key, value) in entries {
                set(map, key, value);
            }
        }
        Value::List(parts) => parts.into_iter().rev().try_for_each(|part| merge(map, part))?,
        _ => return Err("the YAML merge key << requires a mapping or a list of mappings".into()),
    }
    Ok(())
}

fn set(map: &mut Vec<(String, Value)>, key: String, value: Value) {
    map.retain(|(other, _)| *other != key);
    map.push((key, value));
}

/// Interprets an unquoted scalar.
pub(super) fn plain(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Nothing,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => return Value::Bool(true),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => {
            return Value::Bool(false);
        }
        // Underscores may separate digits, but can't start a number.
        _ if text.starts_with('_') => return Value::Text(text.to_owned()),
        _ => {}
    }
    let digits = text.replace('_', "");
    if let Some(number) = integer(&digits) {
        return Value::Integer(number);
    }
    let is_number = digits.contains(|c: char| c.is_ascii_digit())
        && digits.chars().all(|c| c.is_ascii_digit() || matches!(c, '.' | 'e' | 'E' | '+' | '-'));
    match digits.parse() {
        Ok(number) if is_number => Value::Number(number),
        _ => Value::Text(text.to_owned()),
    }
}

/// Parses an integer in Go's syntax, where a leading zero means octal.
fn integer(text: &str) -> Option<i128> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let (digits, radix) = match lower.as_bytes() {
        [b'0', b'x', ..] => (&lower[2..], 16),
        [b'0', b'b', ..] => (&lower[2..], 2),
        [b'0', b'o', ..] => (&lower[2..], 8),
        [b'0', _, ..] => (&lower[1..], 8),
        _ => (&lower[..], 10),
    };
    let is_whole = digits.chars().all(|digit| digit.is_digit(radix));
    i128::from_str_radix(digits, radix).ok().filter(|_| is_whole).map(|number| sign * number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_as_in_etcd() {
        let text = |text: &str| Value::Text(text.into());
        for (written, read) in [
            ("yes", Value::Bool(true)),
            ("Off", Value::Bool(false)),
            ("'yes'", text("yes")),
            ("8_589_934_592", Value::Integer(8_589_934_592)),
            ("0700", Value::Integer(448)),
            ("0o700", Value::Integer(448)),
            ("0x1F", Value::Integer(31)),
            ("-3", Value::Integer(-3)),
            ("0", Value::Integer(0)),
            ("08", Value::Number(8.0)),
            ("1.50", Value::Number(1.5)),
            ("_1", text("_1")),
            ("1e", text("1e")),
            ("1.2.3.4", text("1.2.3.4")),
            ("5s", text("5s")),
            ("~", Value::Nothing),
            ("''", text("")),
            ("http://127.0.0.1:1", text("http://127.0.0.1:1")),
            ("[1, a]", Value::List(vec![Value::Integer(1), text("a")])),
        ] {
            assert_eq!(load(written), Ok(read), "{written}");
        }
    }

    #[test]
    fn the_line_ends_of_windows_are_read() {
        let expected = load("name: zoë\ndata-dir: d\n").expect("readable");
        assert!(matches!(&expected, Value::Map(entries) if entries.len() == 2));
        assert_eq!(load("name: zoë\r\ndata-dir: d\r\n"), Ok(expected));
    }
}
