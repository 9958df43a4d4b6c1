//! Tests of single objects and of the stores. The simulator tests the writer and the restore.

use super::*;

const NAME: &str = "life-1/segments/1";

fn keys(digits: &[&str]) -> Keys {
    Keys::parse(&digits.iter().map(|digit| digit.repeat(64)).collect::<Vec<_>>().join("\r\n")).expect("keys")
}

#[test]
fn every_cut_and_every_flipped_bit_is_found() {
    for keys in [Keys::default(), keys(&["a"])] {
        let object = keys.seal(NAME, b"some message");
        assert_eq!(keys.open(NAME, &object).as_deref(), Ok(&b"some message"[..]));
        for at in 0..object.len() {
            assert!(matches!(keys.open(NAME, &object[..at]), Err(Damage::Cut { found, .. }) if found == at as u64));
            for bit in 0..8 {
                let mut changed = object.to_vec();
                changed[at] ^= 1 << bit;
                assert!(keys.open(NAME, &changed).is_err(), "bit {bit} of byte {at}");
            }
        }
    }
}

#[test]
fn an_encrypted_object_needs_its_key_and_its_name() {
    let object = keys(&["a"]).seal(NAME, b"a secret that doesn't repeat");
    assert!(!object.windows(6).any(|window| window == b"secret"));
    assert_eq!(Keys::default().open(NAME, &object), Err(Damage::Locked));
    assert_eq!(keys(&["b"]).open(NAME, &object), Err(Damage::Locked));
    assert!(keys(&["b", "A"]).open(NAME, &object).is_ok(), "an older key still decrypts");
    assert!(matches!(keys(&["a"]).open("life-1/segments/2", &object), Err(Damage::Changed(_))));
}

#[test]
fn format_1_stays_readable() {
    let mut object = b"TWAR\x01\x60\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0".to_vec();
    object.extend([0; 40].iter().chain(b"\x20hi"));
    object.extend(seal::sha256(&object));
    assert_eq!(Keys::default().open(NAME, &object).as_deref(), Ok(&b"hi"[..]));
}

#[test]
fn malformed_keys_are_refused_without_being_shown() {
    for text in ["", "abc", &"a".repeat(63), &"a".repeat(66), &"g".repeat(64), &"é".repeat(32)] {
        assert!(Keys::parse(text).is_err_and(|reason| !reason.contains("aaa")), "{text}");
    }
}

#[test]
fn times_need_a_zone() {
    assert_eq!(parse_time("2026-01-02T04:04:05.5+01:00").map(format_time).as_deref(), Ok("2026-01-02T03:04:05.500Z"));
    for text in ["2026-01-02", "2026-01-02T03:04:05", "1969-12-31T00:00:00Z", "yesterday"] {
        assert!(parse_time(text).is_err(), "{text}");
    }
}

#[test]
fn wrong_places_are_refused() {
    for url in ["bucket", "s3://", "s3://a b/c", "file://relative", "https://example.com/bucket"] {
        let refusal = open_store(&StoreConfig { url: url.into(), ..StoreConfig::default() }).err();
        assert!(refusal.is_some_and(|reason| reason.contains("s3://BUCKET/PREFIX")), "{url}");
    }
}

#[tokio::test]
async fn a_time_that_the_clock_has_passed_twice_gets_a_warning() {
    use tailwater_api::archive::{JournalEntry, Segment};
    let folder = tempfile::tempdir().expect("a directory");
    let config = StoreConfig { url: format!("file://{}", folder.path().display()), ..StoreConfig::default() };
    let archive = Archive::new(open_store(&config).expect("a store"), Keys::default());
    let journal =
        [10_000, 60_000, 20_000, 95_000, 94_500].map(|clock_ms| JournalEntry { clock_ms, ..JournalEntry::default() });
    let mut segment = Segment { incarnation: 1, number: 1, entries: journal.into(), ..Segment::default() };
    segment.clock_jumps = clock::jumps(&Segment::default(), &segment);
    archive.put(&archive::segment_name(1, 1), &segment).await.expect("written");
    for (time, is_doubtful) in [(15_000, false), (50_000, true), (94_700, false)] {
        assert_eq!(archive.warning_about(1, time).await.expect("read").is_some(), is_doubtful, "{time}");
    }
    // A clock that was far ahead may have been so at any earlier time.
    segment.clock_jumps[0].from_ms = 90_000;
    archive.put(&archive::segment_name(1, 1), &segment).await.expect("written");
    assert!(archive.warning_about(1, 15_000).await.expect("read").is_some());
}

#[tokio::test]
async fn the_last_number_is_found_behind_missing_objects() {
    let folder = tempfile::tempdir().expect("a directory");
    let config = StoreConfig { url: format!("file://{}", folder.path().display()), ..StoreConfig::default() };
    let archive = Archive::new(open_store(&config).expect("a store"), Keys::default());
    assert_eq!(archive.last("numbers", 0).await.expect("read"), 0);
    for number in (1..=40).filter(|number| !(7..30).contains(number)) {
        let name = archive::numbered("numbers", number);
        assert!(archive.create(&name, &"own".into()).await.expect("written"));
        assert!(archive.create(&name, &"own".into()).await.expect("written"), "a repetition is harmless");
        assert!(!archive.create(&name, &"other".into()).await.expect("refused"));
    }
    assert_eq!(archive.last("numbers", 0).await.expect("read"), 40);
}

#[tokio::test]
async fn records_are_stored_again_unchanged() {
    use std::os::unix::fs::MetadataExt as _;
    let folder = tempfile::tempdir().expect("a directory");
    let config = StoreConfig { url: format!("file://{}", folder.path().display()), ..StoreConfig::default() };
    let archive = Archive::new(open_store(&config).expect("a store"), Keys::default());
    let records = [archive::numbered("lives", 1), "life-1/kept".into(), "policy".into(), archive::base_name(2, 1)];
    let others = [archive::base_name(1, 1), archive::segment_name(2, 1)];
    let mut files = Vec::new();
    for name in records.iter().chain(&others) {
        archive.create_marker(name).await.expect("written");
        files.push((name, std::fs::File::open(folder.path().join(name)).expect("a file")));
    }
    archive.renew_records(2, true).await.expect("renewed");
    for (name, file) in files {
        assert_eq!(file.metadata().expect("known").nlink() == 0, records.contains(name), "{name}");
        assert_eq!(std::fs::read(folder.path().join(name)).expect("read"), b"tailwater\n");
    }
}
