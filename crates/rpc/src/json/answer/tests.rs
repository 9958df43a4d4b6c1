use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use http::{Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tailwater_api::{etcdserverpb as pb, grpc, mvccpb};
use tailwater_fanout::TextMemory;

use crate::call::{Answering, with_prefix};
use crate::json::serve;

type Frames = Result<Frame<Bytes>, Infallible>;

/// Serves a JSON request whose gRPC call returns these frames.
async fn served(path: &str, frames: impl Stream<Item = Frames> + Send + 'static) -> Response<Body> {
    let request = Request::post(path).body(Body::empty()).expect("a request");
    let call = |_| -> Answering { Box::pin(async { Response::new(Body::new(StreamBody::new(frames))) }) };
    serve(request, 1 << 20, TextMemory::uncounted, call).await
}

/// Splits a message into frames of `piece_bytes`, followed by trailers with `code`.
fn cut<M: Message>(message: &M, piece_bytes: usize, code: i32) -> impl Iterator<Item = Frames> + use<M> {
    let message = with_prefix(&message.encode_to_vec());
    let pieces = (0..message.len()).step_by(piece_bytes).map(move |at| {
        let piece = message.slice(at..message.len().min(at + piece_bytes));
        Ok(Frame::data(piece))
    });
    pieces.chain([Ok(Frame::trailers(grpc::trailers(code, "a reason")))])
}

/// Reads a body to the end, dropping each piece immediately.
async fn read(body: Body) -> Result<Vec<u8>, axum::Error> {
    let mut pieces = body.into_data_stream();
    let mut text = Vec::new();
    while let Some(piece) = pieces.next().await {
        text.extend_from_slice(&piece?);
    }
    Ok(text)
}

fn key_values(count: usize, value_bytes: usize) -> Vec<mvccpb::KeyValue> {
    let kv = mvccpb::KeyValue { key: "k".into(), value: vec![b'v'; value_bytes].into(), ..Default::default() };
    vec![kv; count]
}

#[tokio::test]
async fn a_list_is_converted_only_as_fast_as_the_client_reads() {
    let list = pb::RangeResponse { kvs: key_values(1000, 10_000), count: 1000, ..Default::default() };
    let taken = Arc::new(AtomicUsize::new(0));
    let counted = taken.clone();
    let pieces = cut(&list, 48 << 10, 0).inspect(move |_| _ = counted.fetch_add(1, Ordering::Relaxed));
    let response = served("/v3/kv/range", futures_util::stream::iter(pieces)).await;
    assert!(response.status() == StatusCode::OK && taken.load(Ordering::Relaxed) < 4);
    let mut pieces = response.into_body().into_data_stream();
    // A transport that holds on to its pieces soon stops getting more.
    let mut held = Vec::new();
    while let Some(piece) = pieces.next().now_or_never() {
        held.push(piece.expect("the list goes on").expect("it has not failed"));
    }
    assert!(held.iter().map(Bytes::len).sum::<usize>() < 3 * (64 << 10) && taken.load(Ordering::Relaxed) < 5);
    let mut text = held.concat();
    drop(held);
    while let Some(piece) = pieces.next().await {
        text.extend_from_slice(&piece.expect("it does not fail"));
    }
    let list: serde_json::Value = serde_json::from_slice(&text).expect("JSON");
    assert_eq!((list["kvs"].as_array().map(Vec::len), &list["count"]), (Some(1000), &"1000".into()));
}

#[tokio::test]
async fn a_failed_response_gets_an_error_status_or_is_aborted() {
    for (count, length) in [(1, Some(10)), (100, None)] {
        let list = pb::RangeResponse { kvs: key_values(count, 10_000), ..Default::default() };
        let frames = |code| futures_util::stream::iter(cut(&list, 10_000, code));
        let whole = served("/v3/kv/range", frames(0)).await;
        let has_length = http_body::Body::size_hint(whole.body()).exact().is_some();
        assert_eq!((whole.status(), has_length), (StatusCode::OK, length.is_some()));
        read(whole.into_body()).await.expect("all of it");
        let failed = served("/v3/kv/range", frames(14)).await;
        if length.is_some() {
            assert_eq!(failed.status(), StatusCode::SERVICE_UNAVAILABLE);
            assert_eq!(failed.headers()[header::CONTENT_TYPE], "application/json");
        } else {
            // The headers were sent before the failure.
            assert_eq!(failed.status(), StatusCode::OK);
            read(failed.into_body()).await.expect_err("it is broken off");
        }
    }
}

/// The sender of a watch stream waits until its previous chunks have been consumed.
#[tokio::test]
async fn each_line_is_sent_immediately_in_one_piece() {
    let response = |value_bytes| pb::WatchResponse {
        events: vec![mvccpb::Event { kv: key_values(1, value_bytes).pop(), ..Default::default() }],
        ..Default::default()
    };
    let sizes = [10, 3_000, 66_000, 1_000_000];
    let pieces: Vec<_> = sizes.iter().flat_map(|size| cut(&response(*size), 40 << 10, 0).filter(is_data)).collect();
    let state = (TextMemory::uncounted(), pieces.into_iter());
    let frames = futures_util::stream::unfold(state, |(mut memory, mut pieces)| async move {
        poll_fn(|cx| memory.poll_room(cx)).await;
        let Some(Ok(piece)) = pieces.next() else { return std::future::pending().await };
        let piece = memory.hand_out(piece.into_data().expect("data"));
        Some((Ok(Frame::data(piece)), (memory, pieces)))
    });
    let mut lines = served("/v3/watch", frames).await.into_body().into_data_stream();
    for size in sizes {
        let line = lines.next().now_or_never().expect("it comes at once").expect("a line").expect("text");
        let event: serde_json::Value = serde_json::from_slice(&line).expect("a whole line");
        let value = event["result"]["events"][0]["kv"]["value"].as_str().map(str::len);
        assert_eq!((value, line.last()), (Some(size.div_ceil(3) * 4), Some(&b'\n')));
    }
    assert!(lines.next().now_or_never().is_none(), "nothing more has happened");
}

fn is_data(frame: &Frames) -> bool {
    frame.as_ref().is_ok_and(Frame::is_data)
}
