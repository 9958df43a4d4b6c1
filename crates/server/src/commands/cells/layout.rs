//! The layout file, which lists every cell's key ranges and is used to split a snapshot.
//!
//! ```text
//! # NAME prefix TEXT, or NAME range FROM TO. Without TO, a range has no end.
//! events  prefix /registry/events
//! leases  range  /registry/leases /registry/leaset
//! spare   none
//! ```
//!
//! `NAME none` is a cell without ranges, and a line with only a name renames the home cell. Keys are percent-encoded as
//! in URLs, so `%20` is a space.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use tailwater_api::cells::{Cell, Span, Table};
use tailwater_config::text_file;
use tailwater_model::{CellTable, KeyRange};
use tailwater_text::list;

use crate::commands::cells::flags::name as cell_name;
use crate::commands::prefix;

const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'#').add(b'"').add(b'\'').add(b',').add(b'*').add(b';');

/// # Errors
/// Fails if the file can't be read, or is malformed. The message names the line.
pub(crate) fn read(path: &Path) -> anyhow::Result<CellTable> {
    let text = text_file::read("layout", path).map_err(anyhow::Error::msg)?;
    parse(&text).with_context(|| format!("--layout: {}", path.display()))
}

fn parse(text: &str) -> anyhow::Result<CellTable> {
    let mut cells = vec![Cell::default()];
    for (number, line) in (1..).zip(list::lines(text)) {
        add_line(&mut cells, line).with_context(|| format!("line {number}"))?;
    }
    if cells[0].name.is_empty() {
        cells[0].name = "home".into();
    }
    ensure!(cells.len() > 1, "the layout defines no key ranges");
    ensure!(
        cells[1..].iter().all(|cell| cell.name != cells[0].name),
        "ranges can't be assigned to the home cell; it stores all keys that belong to no other cell"
    );
    // The order of the lines must not matter.
    cells[1..].sort_by(|one, other| one.name.cmp(&other.name));
    for cell in &mut cells {
        cell.spans.sort_by(|one, other| one.start.cmp(&other.start));
    }
    CellTable::new(Table { cells, ..Table::default() }).map_err(anyhow::Error::msg)
}

fn add_line(cells: &mut Vec<Cell>, line: &str) -> anyhow::Result<()> {
    let words: Vec<_> = line.split_whitespace().collect();
    let Some((name, rest)) = words.split_first() else { return Ok(()) };
    let name = cell_name(name).map_err(anyhow::Error::msg)?;
    let span = match rest {
        [] if cells[0].name.is_empty() => {
            cells[0].name = name;
            return Ok(());
        }
        ["none"] => None,
        ["prefix", text] => Some(prefixed(key(text)?)),
        ["range", from] => Some(Span { start: key(from)?, end: Bytes::new() }),
        ["range", from, to] => Some(Span { start: key(from)?, end: key(to)? }),
        _ => bail!("expected `NAME prefix TEXT`, `NAME range FROM TO` or `NAME none`"),
    };
    match cells[1..].iter_mut().find(|cell| cell.name == name) {
        Some(cell) => cell.spans.extend(span),
        None => cells.push(Cell { name, spans: span.into_iter().collect(), ..Cell::default() }),
    }
    Ok(())
}

fn key(word: &str) -> anyhow::Result<Bytes> {
    if let Some(slip) = word.bytes().find(|byte| b"\"',*".contains(byte)) {
        bail!(
            "quotes, lists and wildcards aren't supported in keys; if {} is part of the key, escape it as %{slip:X}",
            char::from(slip)
        );
    }
    // Only warn, because earlier releases accept these keys.
    if let Some(doubt) = doubt_about(word) {
        prefix::complain(word, &doubt);
    }
    Ok(percent_decode_str(word).collect())
}

/// Returns a warning if a key has a character that was probably pasted by accident.
fn doubt_about(word: &str) -> Option<String> {
    let is_invisible = |letter: &char| matches!(letter, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    let (name, letter) = match word.chars().find(is_invisible) {
        Some(letter) => (format!("the invisible character U+{:04X}", u32::from(letter)), letter.to_string()),
        None if word.ends_with(';') => ("the ; at its end".to_owned(), ";".to_owned()),
        None => return None,
    };
    Some(format!(
        "{name} is treated as part of the key; remove it, or write {}",
        percent_encode(letter.as_bytes(), ESCAPED)
    ))
}

fn prefixed(start: Bytes) -> Span {
    let end = if let KeyRange::Span(_, end) = KeyRange::prefixed(start.clone()) { end } else { Bytes::new() };
    Span { start, end }
}

pub(super) fn render(table: &Table) -> String {
    let line = |name: &str, span: &Span| {
        let start = percent_encode(&span.start, ESCAPED);
        let end = percent_encode(&span.end, ESCAPED);
        if prefixed(span.start.clone()) == *span {
            format!("{name} prefix {start}\n")
        } else {
            format!("{name} range {start} {end}\n")
        }
    };
    let Some((home, others)) = table.cells.split_first() else { return String::new() };
    let mut lines = vec![format!("{}\n", home.name)];
    for cell in others.iter().filter(|cell| !cell.is_removed) {
        if cell.spans.is_empty() {
            lines.push(format!("{} none\n", cell.name));
        }
        lines.extend(cell.spans.iter().map(|span| line(&cell.name, span)));
    }
    lines.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layout_is_printed_as_it_is_read() {
        let table = parse("# all\r\nb range /x # the end\r\n\r\na\tprefix /größe%20%FF\nb prefix /b\nmain\nc none")
            .expect("valid");
        let printed = render(table.message());
        assert_eq!(printed, "main\na prefix /gr%C3%B6%C3%9Fe%20%FF\nb prefix /b\nb range /x \nc none\n");
        assert_eq!(parse(&printed).expect("valid"), table);
    }

    #[test]
    fn pasted_characters_get_a_warning() {
        assert!(doubt_about("/a/;").is_some_and(|doubt| doubt.ends_with("write %3B")));
        assert!(
            doubt_about("\u{200b}/a/").is_some_and(|doubt| doubt.contains("U+200B") && doubt.ends_with("%E2%80%8B"))
        );
        assert_eq!(["/a;b/größe", "/a/%3B"].map(doubt_about), [None, None]);
    }

    #[test]
    fn slips_are_refused() {
        for (text, cause) in [
            ("", "no key ranges"),
            ("\na /a", "line 2: expected"),
            ("a prefix /a,/b", "escape it as %2C"),
            ("a prefix /a\nb prefix /ab", "overlaps"),
            ("a range /b /a", "end after it"),
            ("home prefix /a", "ranges can't be assigned to the home cell"),
        ] {
            let error = format!("{:#}", parse(text).expect_err(text));
            assert!(error.contains(cause), "{error}");
        }
    }
}
