//! Compares the HTTP/2 frame editor with a naive version that sees all bytes at once.

use super::frames::{Frames, GREETING, put_update};

/// The stream ID for our own window updates. Input frames can't be mistaken for them, because the editor drops all
/// stream window updates in its input.
const STREAM: u32 = 3;

/// Passes `data` through the editor in pieces of `piece_bytes`, as if h2 had written it after the preface. A window
/// update is added before each piece. Returns `true` if `data` consists of complete frames.
///
/// # Panics
/// If a frame is lost, changed or kept when it should be dropped, or if an update is lost or lands inside a frame or a
/// header block.
#[must_use]
pub fn edited_frames(data: &[u8], piece_bytes: usize) -> bool {
    let mut frames = Frames::new();
    let mut updates = Vec::new();
    let mut out = Vec::new();
    let mut added = 0;
    for piece in [&GREETING[..24], data].concat().chunks(piece_bytes) {
        added += 1;
        put_update(&mut updates, STREAM, added);
        frames.edit(piece, &mut updates, &mut out);
    }
    let (written, unfinished) = split(data);
    let mut kept = Vec::new();
    let mut sent = 0;
    let mut is_in_headers = false;
    for frame in split(&out).0 {
        if is_stream_update(frame) {
            sent += 1;
            assert_eq!(frame[9..], u32::to_be_bytes(sent), "updates keep their order");
            // Skip this check if the input has frames that the editor drops. One of them could be inside a header
            // block, where h2 never puts other frames.
            assert!(!is_in_headers || written.iter().any(|frame| is_dropped(frame)), "an update interrupts headers");
        } else {
            is_in_headers = matches!(frame[3], 1 | 9) && frame[4] & 4 == 0;
            kept.push(frame);
        }
    }
    assert!(kept.iter().eq(written.iter().filter(|frame| !is_dropped(frame))), "the frames have changed");
    assert_eq!(sent as usize + updates.len() / 13, added as usize, "an update is lost");
    unfinished.is_empty() && !written.is_empty()
}

/// Returns the complete frames and the remaining bytes.
fn split(mut data: &[u8]) -> (Vec<&[u8]>, &[u8]) {
    let mut frames = Vec::new();
    while let Some(&[high, middle, low]) = data.first_chunk()
        && let Some(frame) = data.split_off(..9 + u32::from_be_bytes([0, high, middle, low]) as usize)
    {
        frames.push(frame);
    }
    (frames, data)
}

fn is_stream_update(frame: &[u8]) -> bool {
    frame[3] == 8 && frame[5..9] != [0; 4]
}

/// Whether the editor drops this frame. It drops stream window updates, and SETTINGS frames other than
/// acknowledgements.
fn is_dropped(frame: &[u8]) -> bool {
    is_stream_update(frame) || frame[3] == 4 && frame[4] & 1 == 0
}
