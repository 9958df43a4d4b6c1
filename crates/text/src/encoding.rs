//! Turns the bytes of a file into text.

/// A file has bytes that its encoding doesn't allow.
#[derive(Debug, thiserror::Error)]
#[error("line {line} is not {encoding}; save the file as UTF-8")]
pub struct NotText {
    line: usize,
    encoding: &'static str,
}

/// Decodes a file that is in UTF-8, or in UTF-16 with a byte order mark. Drops the mark at the start of any line,
/// because concatenated files have several.
///
/// # Errors
/// Fails if any byte is invalid, even in a comment.
pub fn decode(file: &[u8]) -> Result<String, NotText> {
    let (text, encoding, has_bad_bytes) = encoding_rs::UTF_8.decode(file);
    if has_bad_bytes {
        let before = text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        return Err(NotText { line: before.filter(|c| *c == '\n').count() + 1, encoding: encoding.name() });
    }
    Ok(text.split_inclusive(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}')).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let (text, marked) = ("zoë\r\nb\u{feff}\n", "\u{feff}zoë\r\n\u{feff}b\u{feff}\n");
        let wide = |bytes: fn(u16) -> [u8; 2]| Vec::from_iter(marked.encode_utf16().flat_map(bytes));
        for file in [text.into(), marked.into(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
            assert_eq!(decode(&file).expect("text"), text);
        }
    }

    #[test]
    fn bad_bytes_are_refused_with_their_line() {
        for (file, cause) in [
            (&b"a\n# zo\xeb\n"[..], "line 2 is not UTF-8"),
            (b"\xef\xbb\xbf\xc3", "line 1 is not UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 is not UTF-16LE"),
            (b"\xfe\xff\xd8\0\0a", "line 1 is not UTF-16BE"),
        ] {
            assert_eq!(decode(file).expect_err("refused").to_string(), format!("{cause}; save the file as UTF-8"));
        }
    }
}
