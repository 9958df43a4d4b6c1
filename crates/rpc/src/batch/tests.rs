#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use axum::body::Body;
use http_body_util::BodyExt as _;
use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn a_head_keeps_every_header(id: u32, kind: u8, texts in prop::collection::vec(("x-[a-c]", "[ -~]{0,9}"), 0..9)) {
        let mut headers: HeaderMap = texts.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        crate::call::mark_as_grpc(&mut headers);
        let mut out = Vec::new();
        put_head(&mut out, id, kind, &headers);
        let head = Bytes::from(out).slice(grpc::PREFIX_BYTES..);
        prop_assert_eq!(parse_head(&head), Some((id, kind, headers)));
        prop_assert_eq!(parse_head(&head.slice(..head.len() - 1)), None);
    }
}

#[tokio::test]
async fn malformed_and_oversized_calls_end_the_stream_unserved() {
    let many: HeaderMap = (0..=HEADERS_MAX).map(|_| (header::AGE, HeaderValue::from(1))).collect();
    for (kind, headers, len, code) in
        [(9, HeaderMap::new(), 0, "3"), (0, many, 0, "3"), (0, HeaderMap::new(), 1 << 20, "8")]
    {
        let mut out = Vec::new();
        put_head(&mut out, 1, kind, &headers);
        grpc::put_prefix(&mut out, len);
        let answer = serve_batch(Body::from(out), |_| unreachable!()).into_body().collect().await.unwrap();
        assert_eq!(answer.trailers().unwrap()[grpc::STATUS], code);
    }
}
