//! Reads small text files whose paths are given in flags.

use std::io::Read;
use std::path::Path;

/// Maximum file size.
const BYTES_MAX: u64 = 1 << 20;

/// Returns the file's text, as [`tailwater_text::decode`] reads it.
///
/// # Errors
/// Fails if the file can't be read, is too large, or isn't text. The message names `flag`.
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
    tailwater_text::decode(&bytes).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_dropped_and_bad_bytes_are_named() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let read = |bytes: &[u8]| std::fs::write(&file, bytes).map(|()| read("flag", file.path())).expect("written");
        assert_eq!(read(b"\xef\xbb\xbfa=b\r\n").as_deref(), Ok("a=b\r\n"));
        assert_eq!(read(b"\xff\xfea\0").as_deref(), Ok("a"));
        let reason = read(b"a\n\xeb").expect_err("Latin-1");
        assert!(reason.starts_with("--flag: ") && reason.contains("line 2 is not UTF-8"), "{reason}");
    }
}
