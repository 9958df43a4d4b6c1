//! A key range, as described by etcd's `key` and `range_end`.

use bytes::Bytes;

/// Half-open range of keys in bytewise order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyRange {
    /// Exactly one key.
    Key(Bytes),
    /// `start <= key < end`; empty when `start >= end`.
    Span(Bytes, Bytes),
    /// `start <= key`, with no upper bound.
    From(Bytes),
}

impl KeyRange {
    /// Converts etcd's `key` and `range_end`. An empty `range_end` means a single key; a single zero byte means no
    /// upper bound.
    #[must_use]
    pub fn from_etcd(key: Bytes, range_end: Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::Key(key),
            [0] => Self::From(key),
            _ => Self::Span(key, range_end),
        }
    }

    /// Converts the range to etcd's `key` and `range_end`.
    #[must_use]
    pub fn to_etcd(&self) -> (Bytes, Bytes) {
        match self {
            Self::Key(key) => (key.clone(), Bytes::new()),
            Self::Span(start, end) => (start.clone(), end.clone()),
            Self::From(start) => (start.clone(), Bytes::from_static(&[0])),
        }
    }

    /// The range of all keys.
    #[must_use]
    pub fn all() -> Self {
        Self::From(Bytes::new())
    }

    /// The keys that begin with `prefix`.
    #[must_use]
    pub fn prefixed(prefix: Bytes) -> Self {
        let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return Self::From(prefix) };
        let end = [&prefix[..last], &[prefix[last] + 1]].concat();
        Self::Span(prefix, end.into())
    }

    /// The inclusive lower bound.
    #[must_use]
    pub fn start(&self) -> &Bytes {
        match self {
            Self::Key(start) | Self::Span(start, _) | Self::From(start) => start,
        }
    }

    /// The part of this range from `start` on, which must be above the range's own start.
    #[must_use]
    pub fn starting_at(&self, start: Bytes) -> Self {
        match self {
            Self::Key(_) => Self::Span(start.clone(), start),
            Self::Span(_, end) => Self::Span(start, end.clone()),
            Self::From(_) => Self::From(start),
        }
    }

    /// Whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(start) => start == key,
            Self::Span(start, end) => start <= key && key < end.as_ref(),
            Self::From(start) => start <= key,
        }
    }

    /// Whether `key` is past the range, so that an ordered scan from [`KeyRange::start`] can stop.
    #[must_use]
    pub fn ends_before(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(start) => start < key,
            Self::Span(_, end) => end <= key,
            Self::From(_) => false,
        }
    }

    /// Whether the range can't contain any key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Span(start, end) if start >= end)
    }

    /// Names the range for an operator.
    #[must_use]
    pub fn describe(&self) -> String {
        let start = readable(self.start());
        match self {
            _ if *self == Self::prefixed(self.start().clone()) => format!("the keys that begin with {start}"),
            Self::Span(_, end) => format!("the keys from {start} up to {}", readable(end)),
            Self::From(_) => format!("the keys from {start} on"),
            Self::Key(_) => format!("the key {start}"),
        }
    }
}

/// Returns a key or name as text that is safe in a terminal or log. Invisible characters and invalid UTF-8 become `\xNN`,
/// and a backslash is doubled.
#[must_use]
pub fn readable(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    let hex = |byte: u8| format!("\\x{byte:02x}");
    for chunk in key.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\\' => text.push_str("\\\\"),
                _ if letter.is_ascii_graphic() || letter.escape_debug().len() == 1 => text.push(letter),
                _ => text.extend(letter.encode_utf8(&mut [0; 4]).bytes().map(hex)),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(hex));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_may_end_in_the_highest_byte() {
        let end = |prefix: &'static [u8]| KeyRange::prefixed(prefix.into()).to_etcd().1;
        assert_eq!([end(b"/a/"), end(b"a\xff"), end(b"\xff"), end(b"")], ["/a0", "b", "\0", "\0"]);
    }

    #[test]
    fn keys_stay_text() {
        assert_eq!(readable("zoë's \"a\"\\\n\x1b\u{202e}".as_bytes()), r#"zoë's "a"\\\x0a\x1b\xe2\x80\xae"#);
        assert_eq!(readable(b"a\xff"), r"a\xff");
    }
}
