//! Reads and writes variables by the rules of systemd's `EnvironmentFile=`, which `man systemd.exec` gives.

const BLANKS: [char; 2] = [' ', '\t'];
/// A backslash escapes only these between double quotes.
const ESCAPED: [char; 4] = ['"', '\\', '`', '$'];

/// One line, or several if a value goes on.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// The number of its first line in the file, or 0 if it is from no file.
    pub(super) line: usize,
    /// The entry as it is written, without the last line's end.
    pub(super) text: String,
    /// `None` for a comment, and for any other line that systemd ignores.
    pub(super) variable: Option<Variable>,
}

#[derive(Clone, Debug)]
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) quoting: Quoting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quoting {
    None,
    Single,
    Double,
    /// The closing quote is on another line, or is missing.
    Open,
    /// More text follows the closing quote, and is part of the value.
    Partial,
}

impl Entry {
    /// Writes a variable in a form that every release of systemd reads alike.
    pub(super) fn new(name: &str, value: &str) -> Self {
        let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_.,:/=@+%[]".contains(character);
        let (written, quoting) = if value.chars().all(is_plain) {
            (value.to_owned(), Quoting::None)
        } else if value.contains('\'') {
            let escape = |character| ESCAPED.contains(&character).then_some('\\').into_iter().chain([character]);
            (format!("\"{}\"", value.chars().flat_map(escape).collect::<String>()), Quoting::Double)
        } else {
            (format!("'{value}'"), Quoting::Single)
        };
        let variable = Variable { name: name.to_owned(), value: value.to_owned(), quoting };
        Self { line: 0, text: format!("{name}={written}"), variable: Some(variable) }
    }
}

/// `line` is the number of the text's first line in its file. Lines end with LF.
pub(super) fn parse(mut text: &str, mut line: usize) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some(first) = text.lines().next() {
        let (variable, rest) = match first.split_once('=').filter(|_| !is_comment(first)) {
            Some((name, _)) => {
                let (value, quoting, rest) = read_value(&text[name.len() + 1..]);
                let name = name.trim_matches(BLANKS).to_owned();
                (is_name(&name).then_some(Variable { name, value, quoting }), rest)
            }
            None => (None, &text[first.len()..]),
        };
        let written = &text[..text.len() - rest.len()];
        entries.push(Entry { line, text: written.to_owned(), variable });
        line += written.split('\n').count();
        text = rest.strip_prefix('\n').unwrap_or(rest);
    }
    entries
}

/// An empty line counts as a comment.
pub(super) fn is_comment(line: &str) -> bool {
    line.trim_start_matches(BLANKS).chars().next().is_none_or(|first| "#;".contains(first))
}

pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| !first.is_ascii_digit())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || character == '_')
}

/// Reads what follows a `=`. Also returns the rest of the text, from the end of the value's last line.
fn read_value(text: &str) -> (String, Quoting, &str) {
    let (mut value, mut quoting) = (String::new(), Quoting::None);
    let mut rest = text.trim_start_matches(BLANKS);
    while let Some(quote) = rest.chars().next().filter(|first| "'\"".contains(*first)) {
        let after = read_quoted(&rest[1..], quote, &mut value);
        quoting = match quoting {
            _ if after.is_none() || value.contains('\n') => Quoting::Open,
            Quoting::None if quote == '"' => Quoting::Double,
            Quoting::None => Quoting::Single,
            _ => Quoting::Partial,
        };
        rest = after.unwrap_or_default().trim_start_matches(BLANKS);
    }
    let quoted_bytes = value.len();
    rest = read_unquoted(rest, &mut value);
    if value.len() > quoted_bytes && matches!(quoting, Quoting::Single | Quoting::Double) {
        quoting = Quoting::Partial;
    }
    (value, quoting, rest)
}

/// Appends to `value`. Returns the text after the closing quote, if there is one.
fn read_quoted<'a>(text: &'a str, quote: char, value: &mut String) -> Option<&'a str> {
    let mut characters = text.chars();
    loop {
        match characters.next()? {
            '\\' if quote == '"' => match characters.next()? {
                '\n' => {}
                next if ESCAPED.contains(&next) => value.push(next),
                next => value.extend(['\\', next]),
            },
            character if character == quote => return Some(characters.as_str()),
            character => value.push(character),
        }
    }
}

/// Appends to `value`, without the blanks at the end. Returns the text from the line's end.
fn read_unquoted<'a>(text: &'a str, value: &mut String) -> &'a str {
    let (mut characters, mut kept_bytes) = (text.chars(), value.len());
    while !characters.as_str().starts_with('\n')
        && let Some(character) = characters.next()
    {
        value.extend(if character == '\\' { characters.next().filter(|next| *next != '\n') } else { Some(character) });
        if !BLANKS.contains(&character) {
            kept_bytes = value.len();
        }
    }
    value.truncate(kept_bytes);
    characters.as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> Vec<String> {
        parse(text, 1).into_iter().filter_map(|entry| Some(entry.variable?.value)).collect()
    }

    #[test]
    fn values_are_read_as_systemd_reads_them() {
        for (written, read) in [
            (" A = b  c\t", "b  c"),
            ("A=b # c", "b # c"),
            ("A=b\"c\"", "b\"c\""),
            (r"A=b\c\\\ ", r"bc\ "),
            ("A=b,\\\n c", "b, c"),
            ("A='b\\\nc' ", "b\\\nc"),
            (r#"A="b\c\"\$""#, r#"b\c"$"#),
            ("A=\"b\" 'c' d", "bcd"),
            ("#A=a\nexport A=b\n;A=c\nA\nA=", ""),
        ] {
            assert_eq!(values(&format!("{written}\nZ=z\n")), [read, "z"], "{written}");
            assert_eq!(values(&Entry::new("A", read).text), [read]);
        }
        assert_eq!(values(&Entry::new("A", r#"'"\$"#).text), [r#"'"\$"#]);
    }
}
