//! Finds the writes in etcd's write-ahead log that its database lacks.
//!
//! etcd acknowledges a write once it is in the log, and commits its database up to 100 ms later.
//!
//! The log's files are named `SEQUENCE-INDEX.wal`, with 16 hexadecimal digits each. `INDEX` is the raft index at which
//! the file begins. A file is a series of frames, followed by zeros. A frame is a little-endian `u64`, a [`Record`] and
//! padding. The low 56 bits of that number are the record's length, and the next 3 are that of the padding.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use bytes::{Buf as _, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

/// The kind of record that holds an [`Entry`].
const ENTRY_RECORD: i64 = 2;
/// The kind of entry that holds a request, as opposed to a change of members.
const REQUEST_ENTRY: i32 = 0;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// Counts the writes after the raft index `applied`. The log's commit index doesn't matter, because etcd acknowledges
/// writes before it syncs that.
pub(super) fn writes_after(directory: &Path, applied: u64) -> io::Result<usize> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        files.extend(first_index(&path).map(|index| (path, index)));
    }
    files.sort();
    let first = files.iter().rposition(|(_, index)| *index <= applied).unwrap_or(0);
    let mut writes = BTreeSet::new();
    for (path, _) in &files[first..] {
        for entry in entries(fs::read(path)?.into()) {
            // An entry replaces those of an earlier leader from its index on.
            writes.split_off(&entry.index);
            if entry.index > applied && entry.kind == REQUEST_ENTRY && is_write(&entry.data) {
                writes.insert(entry.index);
            }
        }
    }
    Ok(writes.len())
}

fn first_index(path: &Path) -> Option<u64> {
    let (_, index) = path.file_name()?.to_str()?.strip_suffix(".wal")?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}

/// Skips torn records, which etcd can't have acknowledged.
fn entries(mut file: Bytes) -> impl Iterator<Item = Entry> {
    let frames = std::iter::from_fn(move || {
        let head = file.try_get_u64_le().ok().filter(|head| *head != 0)?;
        let length = usize::try_from(head & ((1 << 56) - 1)).ok()?;
        let padded = length + usize::from(head.to_be_bytes()[0] & 7);
        (padded <= file.len()).then(|| file.split_to(padded).split_to(length))
    });
    let records = frames.filter_map(|frame| Record::decode(frame).ok());
    records.filter(|record| record.kind == ENTRY_RECORD).filter_map(|record| Entry::decode(record.data).ok())
}

/// Whether an `InternalRaftRequest` changes keys, leases, users or roles. After other requests, even an etcd that was
/// stopped properly may not have stored its index.
fn is_write(mut request: &[u8]) -> bool {
    while let Ok((field, wire_type)) = decode_key(&mut request) {
        match field {
            // The ID and the header.
            1 | 100 if skip_field(wire_type, field, &mut request, DecodeContext::default()).is_ok() => {}
            4..=6 | 8 | 9 | 1000 | 1011 | 1100 | 1101 | 1103..=1105 | 1200 | 1201 | 1203 | 1204 => return true,
            _ => break,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: &[u8] = b"\x08\x07\x22\x03\x0a\x01k";
    const ALARM: &[u8] = b"\x08\x07\x52\x00";
    /// etcd 3.5 publishes its name with a request of API version 2, in which field 4 is a text.
    const PUBLISH: &[u8] = b"\x08\x07\x12\x03PUT\x22\x02{}";

    fn frames(entries: &[(u64, &'static [u8])]) -> Vec<u8> {
        let frame = |&(index, data): &(u64, &'static [u8])| {
            let entry = Entry { kind: REQUEST_ENTRY, index, data: data.into() };
            let record = Record { kind: ENTRY_RECORD, data: entry.encode_to_vec().into() }.encode_to_vec();
            let padding = record.len().next_multiple_of(8) - record.len();
            let head = record.len() as u64 | if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
            [&head.to_le_bytes()[..], &record, &[0; 8][..padding]].concat()
        };
        entries.iter().flat_map(frame).collect()
    }

    fn count(files: &[(u64, &[u8])], applied: u64) -> usize {
        let directory = tempfile::tempdir().expect("a directory");
        fs::write(directory.path().join("0.tmp"), frames(&[(99, PUT)])).expect("written");
        for (sequence, (index, bytes)) in files.iter().enumerate() {
            fs::write(directory.path().join(format!("{sequence:016x}-{index:016x}.wal")), bytes).expect("written");
        }
        writes_after(directory.path(), applied).expect("readable")
    }

    #[test]
    fn only_writes_after_the_applied_index_count() {
        let first = frames(&[(1, PUT), (2, PUT), (3, PUT)]);
        let second = [frames(&[(4, PUT), (5, ALARM), (6, PUBLISH), (7, b"")]), vec![0; 64]].concat();
        assert_eq!([0, 2, 3, 4, 7].map(|applied| count(&[(0, &first), (4, &second)], applied)), [4, 2, 1, 0, 0]);
    }

    #[test]
    fn replaced_and_torn_entries_do_not_count() {
        assert_eq!(count(&[(0, &frames(&[(1, PUT), (2, PUT), (3, PUT), (2, b"")]))], 1), 0);
        let log = frames(&[(1, PUT), (2, PUT)]);
        for length in 0..=log.len() {
            assert_eq!(count(&[(0, &log[..length])], 0), 2 * length / log.len(), "{length} bytes");
        }
        assert_eq!(count(&[(0, &[0xff; 64])], 0), 0);
    }
}
