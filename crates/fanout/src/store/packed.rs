//! A superseded put, compressed with LZ4 against the next version of its key.
//!
//! LZ4 refers back by at most 64 KiB, so an event is packed in pieces, each against the same part of the next version.
//! A piece is its packed length (4 bytes, little endian) and an LZ4 block. None of this leaves the process.

use std::sync::Weak;

use lz4_flex::block::{compress_into_with_dict, decompress_into_with_dict, get_maximum_output_size};
use tailwater_model::{Event, HistoryPoint, Revision};
use triomphe::ThinArc;

use crate::store::version::Version;

/// Memory that a packed event takes beyond its pieces.
const HEAD_BYTES: usize = 64;
const PIECE_BYTES: usize = 32 << 10;
/// How far a piece's content may have moved in the next version, and still be found.
const MARGIN_BYTES: usize = 8 << 10;
const LENGTH_BYTES: usize = size_of::<u32>();

/// A packed event. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Packed(ThinArc<Head, u8>);

#[derive(Debug)]
struct Head {
    /// The version that the pieces refer to, if any. It owns the packed one, so it lasts as long as that is needed.
    base: Option<Weak<Version>>,
    /// The length of [`Event::bytes`].
    len: usize,
    prev: Option<(Revision, u32)>,
}

impl Packed {
    /// Packs `event`, against the event of `base` if there is one. Returns `None` if that saves no memory.
    pub(super) fn new(event: &Event, base: Option<(Weak<Version>, &Event)>, scratch: &mut Vec<u8>) -> Option<Self> {
        let bytes = event.bytes();
        let room = bytes.len().checked_sub(HEAD_BYTES)?;
        let (base, base_event) = base.unzip();
        let mut end = 0;
        for (number, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
            let start = end + LENGTH_BYTES;
            scratch.resize(scratch.len().max(start + get_maximum_output_size(piece.len())), 0);
            let len = compress_into_with_dict(piece, &mut scratch[start..], dictionary(base_event, number))
                .expect("the buffer has room for the worst case");
            scratch[end..start].copy_from_slice(&u32::try_from(len).expect("a piece is small").to_le_bytes());
            end = start + len;
        }
        let head = Head { base, len: bytes.len(), prev: event.prev() };
        (end < room).then(|| Self(ThinArc::from_header_and_slice(head, &scratch[..end])))
    }

    /// The version whose event [`Packed::unpack`] needs.
    pub(super) fn base(&self) -> Option<&Weak<Version>> {
        self.0.header.header.base.as_ref()
    }

    /// Approximate memory use.
    pub(super) fn bytes(&self) -> usize {
        self.0.slice.len() + HEAD_BYTES
    }

    /// The length of the unpacked [`Event::bytes`].
    pub(super) fn unpacked_len(&self) -> usize {
        self.0.header.header.len
    }

    /// Rebuilds the event at `point`.
    ///
    /// # Panics
    /// May panic if `base` is not the event of [`Packed::base`].
    pub(super) fn unpack(&self, point: HistoryPoint, base: Option<&Event>) -> Event {
        let Head { len, prev, .. } = self.0.header.header;
        let mut bytes = vec![0; len];
        let mut rest = &self.0.slice;
        for (number, piece) in bytes.chunks_mut(PIECE_BYTES).enumerate() {
            let (len, after) = rest.split_first_chunk().expect("each piece has its length");
            let block;
            (block, rest) = after.split_at(u32::from_le_bytes(*len) as usize);
            let unpacked = decompress_into_with_dict(block, piece, dictionary(base, number));
            assert_eq!(unpacked.ok(), Some(piece.len()), "a packed event is damaged at {point:?}");
        }
        let event = Event::from_encoded(bytes.into(), point.sub, prev).expect("these were the bytes of an event");
        assert_eq!(event.revision(), point.revision, "a packed event has the wrong revision");
        event
    }
}

/// Returns the part of `base` that the piece with this number may refer to.
fn dictionary(base: Option<&Event>, number: usize) -> &[u8] {
    let bytes = base.map_or(&[][..], |base| base.bytes());
    let end = ((number + 1) * PIECE_BYTES + MARGIN_BYTES).min(bytes.len());
    &bytes[(number * PIECE_BYTES).saturating_sub(MARGIN_BYTES).min(end)..end]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use tailwater_model::{Envelope, EventKind, LeaseId};

    use super::*;

    fn put(revision: i64, value: &[u8]) -> Event {
        let envelope = Envelope {
            kind: EventKind::Put,
            revision: Revision(revision),
            sub: 3,
            create_revision: Revision(2),
            version: revision,
            lease: LeaseId(7),
            prev: Some((Revision(revision - 1), 1)),
        };
        Event::put(envelope, b"key", value)
    }

    fn noise(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        StdRng::seed_from_u64(len as u64).fill_bytes(&mut bytes);
        bytes
    }

    /// Returns the packed size, after checking that the event comes back as it was.
    fn packed_bytes(value: &[u8], next: Option<&[u8]>) -> Option<usize> {
        let (event, next) = (put(5, value), next.map(|next| put(6, next)));
        let packed = Packed::new(&event, next.as_ref().map(|next| (Weak::new(), next)), &mut Vec::new())?;
        assert_eq!(packed.unpack(HistoryPoint { revision: Revision(5), sub: 3 }, next.as_ref()), event);
        Some(packed.bytes())
    }

    #[test]
    fn a_large_value_is_packed_against_one_in_which_it_has_moved() {
        let value = noise(1 << 20);
        let next = [&[b'x'; 3000][..], &value].concat();
        assert!(packed_bytes(&value, Some(&next)).is_some_and(|bytes| bytes < value.len() / 10));
    }

    #[test]
    fn values_that_gain_nothing_are_not_packed() {
        assert_eq!(packed_bytes(&noise(8000), Some(&noise(8001))), None);
        assert_eq!(packed_bytes(&noise(8000), None), None);
        assert_eq!(packed_bytes(b"small", Some(b"small")), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn an_event_comes_back_whatever_the_next_version_is(
            len in 0..4 * PIECE_BYTES,
            next in prop::option::of((0..4 * PIECE_BYTES, 0..4 * PIECE_BYTES)),
        ) {
            let text: Vec<u8> = noise(8 * PIECE_BYTES / 64).iter().flat_map(|byte| [*byte; 64]).collect();
            let next = next.map(|(start, len)| &text[start..start + len]);
            prop_assert!(packed_bytes(&text[..len], next).is_some() || len < 1000);
        }
    }
}
