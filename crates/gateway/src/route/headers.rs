//! Limits the header size of forwarded calls. A replica closes the connection if it receives an oversized header block,
//! and that connection also carries other clients' calls.

use http::HeaderMap;
use tailwater_rpc::status::{Code, Fault};

/// Maximum size of a request's headers over HTTP/2. It leaves room for a token of several kilobytes.
pub const HEADERS_BYTES_MAX: u32 = 64 << 10;
/// Maximum size of the client's headers in a forwarded call. The rest of `HEADERS_BYTES_MAX` is reserved for
/// pseudo-headers and for the headers that forwarding adds.
const FORWARDED_BYTES_MAX: usize = HEADERS_BYTES_MAX as usize - 1024;
/// HTTP/2 counts this many extra bytes per header.
const OVERHEAD_BYTES: usize = 32;

/// Rejects headers that might exceed a replica's limit, either encoded or decoded.
pub(super) fn check_size(headers: &HeaderMap) -> Result<(), Fault> {
    let most = headers.iter().map(|(name, value)| 4 * (name.as_str().len() + value.len()) + OVERHEAD_BYTES);
    if most.sum::<usize>() <= FORWARDED_BYTES_MAX {
        return Ok(());
    }
    let text = headers.iter().flat_map(|(name, value)| name.as_str().as_bytes().iter().chain(value.as_bytes()));
    let bytes = text.copied().map(encoded_bytes_max).sum::<usize>() + headers.len() * OVERHEAD_BYTES;
    if bytes > FORWARDED_BYTES_MAX {
        let text = format!("tailwater: the headers of a forwarded call may have at most {FORWARDED_BYTES_MAX} bytes");
        return Err(Fault::Other(Code::InvalidArgument, text));
    }
    Ok(())
}

/// Returns an upper bound on the length of a byte's Huffman code (RFC 7541, appendix B). The HTTP/2 client uses Huffman
/// coding even if it makes a header longer.
fn encoded_bytes_max(byte: u8) -> usize {
    if byte.is_ascii_alphanumeric() || b" %&*,-./:;=_".contains(&byte) {
        1
    } else if byte.is_ascii_graphic() && byte != b'\\' {
        2
    } else {
        4
    }
}
