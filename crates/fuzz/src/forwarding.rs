//! Fuzzes the traffic between a gateway and a replica. The first input byte sets the chunk size for splitting the
//! remaining bytes.

use tailwater_api::grpc::put_prefix;
use tailwater_rpc::fuzzing;

pub(crate) fn batches(data: &[u8]) -> bool {
    data.split_first().is_some_and(|(piece, rest)| fuzzing::batches(rest, usize::from(*piece) + 1))
}

pub(crate) fn batch_seeds() -> Vec<Vec<u8>> {
    let stream = |messages: &[&[u8]]| {
        let mut out = vec![6];
        for message in messages {
            put_prefix(&mut out, message.len());
            out.extend_from_slice(message);
        }
        out
    };
    let put: &[u8] = b"\0\0\0\x01\x01\0\x05token\0\x03abc\0\x0cgrpc-timeout\0\x025S";
    let get: &[u8] = b"\0\0\0\x02\x80\0\x16tailwater-position-min\0\x037/9";
    vec![stream(&[put, b"\x0a\x01k\x12\x01v"]), stream(&[get, b"\x0a\x01k", put, b""])]
}

pub(crate) fn edited_frames(data: &[u8]) -> bool {
    data.split_first()
        .is_some_and(|(piece, rest)| tailwater_gateway::fuzzing::edited_frames(rest, usize::from(*piece) + 1))
}

pub(crate) fn edited_frame_seeds() -> Vec<Vec<u8>> {
    let frame = |kind: u8, flags: u8, stream: u8| [0, 0, 4, kind, flags, 0, 0, 0, stream, 0, 0, 0, 7];
    // HEADERS, CONTINUATION and DATA; then SETTINGS, their acknowledgement, and two WINDOW_UPDATEs.
    let call = [frame(1, 0, 1), frame(9, 4, 1), frame(0, 1, 1)].concat();
    let control = [frame(4, 0, 0), frame(4, 1, 0), frame(8, 0, 0), frame(8, 0, 1)].concat();
    vec![[&[4][..], &call].concat(), [&[10][..], &control, &call].concat()]
}
