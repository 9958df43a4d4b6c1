//! Fuzzing checks for the batch format. They must hold for arbitrary input.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tailwater_api::grpc::{self, FrameDecoder};

use super::{MESSAGE_BYTES_MAX, METHODS, READ, SUCCESS, parse_head, put_head, serve_batch};
use crate::call::Answering;

/// Serves `data` as a request stream, in pieces of `piece_bytes`. The server echoes each call. Returns `true` if the
/// stream has at least one call and is entirely well-formed.
///
/// # Panics
/// Panics if a head doesn't survive a round trip, or the responses don't exactly match the calls.
#[must_use]
pub fn batches(data: &[u8], piece_bytes: usize) -> bool {
    let expected = calls(data);
    let pieces: Vec<_> = data.chunks(piece_bytes).map(Bytes::copy_from_slice).map(Ok::<_, Infallible>).collect();
    let mut answers = serve_batch(Body::from_stream(stream::iter(pieces)), echo).into_body().collect();
    // The stream yields between calls, but never waits.
    let answers = std::iter::repeat_with(|| (&mut answers).now_or_never()).take(data.len() + 2).flatten().next();
    let answers = answers.expect("the stream ends").expect("its errors are trailers");
    let is_success = answers.trailers().expect("it has a status")[grpc::STATUS] == "0";
    let answers = messages(&answers.to_bytes()).expect("answers are whole messages");
    let Some(mut expected) = expected else { return false };
    assert!(is_success, "a well-formed stream has failed");
    let answer = |pair: &[Bytes]| match parse_head(&pair[0]) {
        Some((id, SUCCESS, _)) => (id, pair[1].clone()),
        head => panic!("an answer has the head {head:?}"),
    };
    let mut answers: Vec<_> = answers.chunks(2).map(answer).collect();
    answers.sort();
    expected.sort();
    assert_eq!(answers, expected);
    !answers.is_empty()
}

/// Returns the ID and message of each call, if all are well-formed.
fn calls(data: &[u8]) -> Option<Vec<(u32, Bytes)>> {
    let call = |pair: &[Bytes]| {
        let (id, kind, headers) = parse_head(&pair[0])?;
        let mut again = Vec::new();
        put_head(&mut again, id, kind, &headers);
        let (_, _, read) = parse_head(&Bytes::from(again).slice(grpc::PREFIX_BYTES..)).expect("it was written here");
        let is_kept = |name: &&http::HeaderName| ![http::header::CONTENT_TYPE, http::header::TE].contains(name);
        assert!(headers.keys().filter(is_kept).all(|name| headers.get_all(name) == read.get_all(name)));
        METHODS.get(usize::from(kind & !READ))?;
        Some((id, pair.get(1)?.clone()))
    };
    messages(data)?.chunks(2).map(call).collect()
}

fn messages(data: &[u8]) -> Option<Vec<Bytes>> {
    let mut decoder = FrameDecoder::new(MESSAGE_BYTES_MAX);
    decoder.push(Bytes::copy_from_slice(data));
    let messages = std::iter::from_fn(|| decoder.next_message().transpose()).collect::<Result<_, _>>().ok()?;
    decoder.is_at_boundary().then_some(messages)
}

fn echo(call: Request<Body>) -> Answering {
    Box::pin(async {
        let message = call.into_body().collect().await.expect("it is in memory").to_bytes();
        let frames = [Frame::data(message), Frame::trailers(grpc::trailers(0, ""))];
        Response::new(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>)))))
    })
}
