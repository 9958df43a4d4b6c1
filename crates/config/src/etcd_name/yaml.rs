//! Parses YAML as etcd does: YAML 1.1, with its many ways to spell a boolean, encoded in UTF-8 or in UTF-16 (as written
//! by Windows tools).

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
/// Fails if the encoding or the YAML syntax is invalid.
pub(super) fn load(file: &[u8]) -> Result<Value, String> {
    let text = decode(file)?;
    let mut loader = YamlLoader::<Yaml<'_>>::default();
    loader.early_parse(false);
    loader.allow_duplicate_keys(true);
    let loaded = Parser::new_from_str(&text).load(&mut loader, true);
    if let Some(error) = loaded.err().or_else(|| loader.error().cloned()) {
        return Err(format!("error converting YAML to JSON: {error}"));
    }
    loader.into_documents().first().map_or(Ok(Value::Nothing), value)
}

/// Returns the entries of all documents, with every repeated key. An alias becomes an empty mapping.
pub(super) fn entries_as_written(file: &[u8]) -> Vec<(String, Value)> {
    let text = decode(file).unwrap_or_default();
    // The items of the innermost open collection, and those of the collections around it.
    let (mut items, mut outer) = (Vec::new(), Vec::new());
    for (event, _) in Parser::new_from_str(&text).map_while(Result::ok) {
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

/// Decodes the file and strips any byte order mark.
pub(super) fn decode(file: &[u8]) -> Result<String, String> {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16(&units)
            .map_err(|_| "the file has a UTF-16 byte order mark but is not valid UTF-16".to_owned())
    };
    match file {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            let unreadable = |error: std::str::Utf8Error| {
                let line = rest[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
                format!("line {line} is not UTF-8; save the file as UTF-8")
            };
            std::str::from_utf8(rest).map(str::to_owned).map_err(unreadable)
        }
    }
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
            assert_eq!(load(written.as_bytes()), Ok(read), "{written}");
        }
    }

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let text = "name: zoë\r\ndata-dir: d\r\n";
        let wide = |bytes: fn(u16) -> [u8; 2], mark: [u8; 2]| {
            mark.into_iter().chain(text.encode_utf16().flat_map(bytes)).collect::<Vec<u8>>()
        };
        let expected = load(text.as_bytes()).expect("readable");
        assert!(matches!(&expected, Value::Map(entries) if entries.len() == 2));
        for file in [
            wide(u16::to_le_bytes, [0xff, 0xfe]),
            wide(u16::to_be_bytes, [0xfe, 0xff]),
            [&[0xef, 0xbb, 0xbf], text.as_bytes()].concat(),
            text.replace("\r\n", "\n").into_bytes(),
        ] {
            assert_eq!(load(&file).as_ref(), Ok(&expected));
        }
        let error = load(b"name: a\ndata-dir: zo\xeb\n").expect_err("Latin-1");
        assert_eq!(error, "line 2 is not UTF-8; save the file as UTF-8");
    }
}
