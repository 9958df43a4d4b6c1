//! Finds the blocks in a PEM file. Line endings, whitespace and text between the blocks are ignored.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tailwater_text::decode;

pub(crate) const BEGIN: &str = "-----BEGIN ";

#[derive(Debug)]
pub(crate) struct Block {
    pub(crate) label: String,
    /// `None` if the block is truncated or corrupt, or if it has headers.
    pub(crate) der: Option<Vec<u8>>,
    /// Whether the block starts at the beginning of a line. Go ignores indented blocks, so some people indent a
    /// certificate to disable it.
    pub(crate) begins_line: bool,
    pub(crate) is_encrypted: bool,
}

/// # Errors
/// Fails if the file is not text. The reason is worded so that it can follow the file's name.
pub(crate) fn blocks(file: &[u8]) -> Result<Vec<Block>, String> {
    let text = decode(file).map_err(|error| format!("is not a PEM file: {error}"))?;
    let parts = text.split(BEGIN);
    Ok(parts.clone().zip(parts.skip(1)).map(|(before, part)| block(before, part)).collect())
}

fn block(before: &str, part: &str) -> Block {
    let (label, rest) = part.split_once("-----").unwrap_or((part, ""));
    let body = rest.split_once(&format!("-----END {label}-----")).map(|(body, _)| body);
    Block {
        label: label.to_owned(),
        der: body.and_then(|body| BASE64.decode(body.split_whitespace().collect::<String>()).ok()),
        begins_line: before.is_empty() || before.ends_with(['\n', '\r']),
        is_encrypted: label.starts_with("ENCRYPTED") || body.is_some_and(|body| body.contains(",ENCRYPTED")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pem_block_is_found_between_its_markers() {
        let found = blocks(b"noise\n-----BEGIN A B-----\r\nAQID\r\nBA==\r\n-----END A B-----\n-----BEGIN C-----");
        let found = found.expect("text");
        let found: Vec<_> = found.iter().map(|block| (block.label.as_str(), block.der.clone())).collect();
        assert_eq!(found, [("A B", Some(vec![1, 2, 3, 4])), ("C", None)]);
        for bad in [&b""[..], b"-----BEGIN A-----\nAQID", b"-----BEGIN A-----\n?\n-----END A-----"] {
            assert!(blocks(bad).expect("text").iter().all(|block| block.der.is_none()));
        }
    }
}
