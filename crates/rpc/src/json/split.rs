//! Splits a stream into JSON values. No separator is required between them.

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _};

/// Finds the ends of JSON objects and arrays. Any other value can't be a message, so it ends the stream.
pub(super) struct Splitter {
    buffer: BytesMut,
    bytes_max: usize,
    /// Number of bytes in the buffer that have been scanned.
    seen: usize,
    depth: usize,
    in_text: bool,
    /// Whether the next byte is escaped by a backslash.
    escaped: bool,
}

impl Splitter {
    /// Creates a splitter for values of up to `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { buffer: BytesMut::new(), bytes_max, seen: 0, depth: 0, in_text: false, escaped: false }
    }

    /// Returns the next value, or `None` at the end. Cancel safe if `pieces` is.
    ///
    /// # Errors
    /// Fails if the input is not an object, is too long, or ends in the middle of an object.
    pub(super) async fn next<E: std::fmt::Display>(
        &mut self,
        pieces: &mut (impl Stream<Item = Result<Bytes, E>> + Unpin),
    ) -> Result<Option<Bytes>, String> {
        loop {
            if let Some(value) = self.take()? {
                return Ok(Some(value));
            }
            if self.buffer.len() > self.bytes_max {
                return Err(format!("a JSON message is larger than {} bytes", self.bytes_max));
            }
            match pieces.next().await {
                Some(Ok(piece)) => self.buffer.extend_from_slice(&piece),
                Some(Err(error)) => return Err(error.to_string()),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err("unexpected EOF".to_owned()),
            }
        }
    }

    /// Removes the next value from the buffer if it is complete.
    fn take(&mut self) -> Result<Option<Bytes>, String> {
        if self.depth == 0 {
            let blank = self.buffer.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            drop(self.buffer.split_to(blank));
        }
        while let Some(&byte) = self.buffer.get(self.seen) {
            self.seen += 1;
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' if self.in_text => self.escaped = true,
                b'"' => self.in_text = !self.in_text,
                _ if self.in_text => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' if self.depth == 1 => {
                    self.depth = 0;
                    let value = self.buffer.split_to(self.seen).freeze();
                    self.seen = 0;
                    return Ok(Some(value));
                }
                _ => {}
            }
            if self.depth == 0 {
                return Err(format!("unexpected {:?} at the start of a message", char::from(byte)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn split(text: &[u8], step: usize) -> Vec<Result<String, String>> {
        let pieces = text.chunks(step).map(|piece| Ok::<_, String>(Bytes::copy_from_slice(piece)));
        let mut pieces = futures_util::stream::iter(pieces);
        let mut splitter = Splitter::new(64);
        let mut values = Vec::new();
        loop {
            match splitter.next(&mut pieces).await {
                Ok(Some(value)) => values.push(Ok(String::from_utf8_lossy(&value).into_owned())),
                Ok(None) => return values,
                Err(error) => {
                    values.push(Err(error));
                    return values;
                }
            }
        }
    }

    #[tokio::test]
    async fn values_are_found_however_the_bytes_are_cut() {
        let text = b" {\"a\":\"}\\\"\"}{\"b\":[{}]}\n\n{}  ";
        for step in 1..=text.len() {
            let found = split(text, step).await;
            let wanted = ["{\"a\":\"}\\\"\"}", "{\"b\":[{}]}", "{}"].map(|value| Ok(value.to_owned()));
            assert_eq!(found, wanted, "step {step}");
        }
    }

    #[tokio::test]
    async fn invalid_input_ends_the_stream() {
        for (text, reason) in [
            (&b"12"[..], "unexpected '1' at the start of a message"),
            (b"}", "unexpected '}' at the start of a message"),
            (b"{\"a\"", "unexpected EOF"),
            (&[b'['; 70], "a JSON message is larger than 64 bytes"),
        ] {
            assert_eq!(split(text, 7).await, [Err(reason.to_owned())]);
        }
    }
}
