//! The W3C `traceparent` header: `VERSION-TRACE-SPAN-FLAGS` in lower-case hexadecimal.

use std::num::{NonZeroU64, NonZeroU128};

use http::{HeaderMap, HeaderValue};

const HEADER: &str = "traceparent";

/// Identifies a span and its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TraceContext {
    pub(super) trace_id: NonZeroU128,
    pub(super) span_id: NonZeroU64,
    pub(super) is_sampled: bool,
}

impl TraceContext {
    /// Returns `None` if the header is missing or invalid.
    pub(super) fn read(headers: &HeaderMap) -> Option<Self> {
        let mut fields = headers.get(HEADER)?.to_str().ok()?.split('-');
        let mut hex = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            let is_hex = field.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(field, 16).ok().filter(|_| is_hex)
        };
        let version = hex(2)?;
        let trace_id = hex(32)?;
        let span_id = hex(16)?;
        let flags = hex(2)?;
        // Only later versions may add fields.
        if version == 0xff || version == 0 && fields.next().is_some() {
            return None;
        }
        Some(Self {
            trace_id: NonZeroU128::new(trace_id)?,
            span_id: NonZeroU64::new(span_id.try_into().ok()?)?,
            is_sampled: flags & 1 == 1,
        })
    }

    pub(super) fn write(self, headers: &mut HeaderMap) {
        let text = format!("00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, u8::from(self.is_sampled));
        headers.insert(HEADER, HeaderValue::try_from(text).expect("digits and hyphens are valid in a header"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "00-000000000000000000000000000000ab-00000000000000cd-01";

    fn read(text: &str) -> Option<TraceContext> {
        TraceContext::read(&HeaderMap::from_iter([(HEADER.parse().expect("valid"), text.parse().expect("valid"))]))
    }

    #[test]
    fn a_context_is_written_as_it_was_read() {
        let context = read(VALID).expect("valid");
        assert_eq!((context.trace_id.get(), context.span_id.get(), context.is_sampled), (0xab, 0xcd, true));
        let mut headers = HeaderMap::new();
        context.write(&mut headers);
        assert_eq!(headers[HEADER], VALID);
        assert_eq!(read(&format!("01{}-more", &VALID[2..])), Some(context));
    }

    #[test]
    fn an_invalid_header_is_ignored() {
        let changes =
            [("00", "ff"), ("ab", "00"), ("cd", "00"), ("ab", "AB"), ("-0", "-+"), ("-01", ""), ("-01", "-01-")];
        for (from, to) in changes {
            assert_eq!(read(&VALID.replacen(from, to, 1)), None, "{from} as {to}");
        }
    }
}
