//! Reads small text files whose paths are given in flags.

use std::io::Read;
use std::path::Path;

/// Maximum file size.
const BYTES_MAX: u64 = 1 << 20;

/// Returns the file's text, with any byte order mark removed.
///
/// # Errors
/// Fails if the file can't be read, is too large, or isn't UTF-8. The message names `flag`.
pub fn read(flag: &str, path: &Path) -> Result<String, String> {
    let text = std::fs::File::open(path).map_err(|error| error.to_string()).and_then(read_from);
    text.map_err(|reason| format!("--{flag}: {}: {reason}", path.display()))
}

/// Like [`read`], for a file that is open. The message has only the reason.
///
/// # Errors
/// See [`read`].
pub fn read_from(file: impl Read) -> Result<String, String> {
    let mut bytes = Vec::new();
    if file.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())? as u64 > BYTES_MAX {
        return Err("the file is larger than 1 MiB".into());
    }
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or("the file isn't UTF-8 text; save it as UTF-8")?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_dropped_and_utf_16_is_named() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let read = |bytes: &[u8]| std::fs::write(&file, bytes).map(|()| read("flag", file.path())).expect("written");
        assert_eq!(read(b"\xef\xbb\xbfa=b\r\n").as_deref(), Ok("a=b\r\n"));
        for wide in [&b"\xff\xfea\0"[..], b"a\0b\0"] {
            assert!(read(wide).is_err_and(|reason| reason.starts_with("--flag: ") && reason.contains("UTF-8")));
        }
    }
}
