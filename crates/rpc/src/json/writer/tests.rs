use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind as Described, MessageDescriptor, SerializeOptions, Value};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tailwater_api::etcdserverpb as pb;

use super::*;
use crate::json::messages::Codec;
use crate::methods::Method;

/// Builds a message with a random subset of its fields, nested up to `depth` levels.
fn random(message: &MessageDescriptor, depth: usize, random: &mut StdRng) -> DynamicMessage {
    let mut made = DynamicMessage::new(message.clone());
    for field in message.fields().filter(|_| random.random_ratio(2, 3)).collect::<Vec<_>>() {
        let mut value = || match field.kind() {
            Described::Bool => Value::Bool(random.random()),
            Described::Int32 => Value::I32(random.random_range(-3..3)),
            Described::Uint32 => Value::U32(random.random_range(0..3)),
            Described::Int64 => Value::I64([0, 7, -1, i64::MAX, i64::MIN][random.random_range(0..5)]),
            Described::Uint64 => Value::U64([0, 200, u64::MAX][random.random_range(0..3)]),
            Described::Enum(_) => Value::EnumNumber(random.random_range(0..5)),
            Described::String => {
                Value::String(["", "a\"\n\u{1}\\", "\u{e9}\u{1f30a}"][random.random_range(0..3)].into())
            }
            Described::Bytes => Value::Bytes((0..random.random_range(0..9)).map(|_| random.random()).collect()),
            Described::Message(message) => Value::Message(self::random(&message, depth.saturating_sub(1), random)),
            other => panic!("{other:?}"),
        };
        if depth == 0 && matches!(field.kind(), Described::Message(_)) {
            continue;
        }
        let value = if field.is_list() { Value::List(vec![value(), value(), value()]) } else { value() };
        made.set_field(&field, value);
    }
    made
}

/// Converts a whole message, with input in pieces of `piece_bytes` and output limited to `room` per step.
fn written(path: &str, message: &[u8], piece_bytes: usize, room: Room) -> Result<String, Malformed> {
    let (mut out, mut text) = (BytesMut::new(), Vec::new());
    let mut writer = Codec::of(path).begin_answer(message.len(), &mut out);
    let mut pieces = message.chunks(piece_bytes).map(Bytes::copy_from_slice);
    let mut input = Bytes::new();
    loop {
        match writer.write(&mut input, &mut out, room)? {
            Turn::Hungry => input = pieces.next().ok_or(Malformed::CUT)?,
            Turn::Full => text.extend_from_slice(&out.split()),
            Turn::Done => break,
        }
    }
    assert_eq!((input.len(), pieces.next()), (0, None));
    text.extend_from_slice(&out);
    Ok(String::from_utf8(text).expect("text"))
}

#[test]
fn output_matches_the_reference_serializer_for_any_input_split() {
    let pool = DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("descriptors");
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(true);
    let mut rng = StdRng::seed_from_u64(7);
    for path in Method::of_etcd().map(Method::path) {
        let (service, name) = path[1..].split_once('/').expect("a path");
        let service = pool.get_service_by_name(service).expect("a service");
        let answer = service.methods().find(|method| method.name() == name).expect("a method").output();
        for round in 0..20 {
            let message = random(&answer, 4, &mut rng);
            let mut expected = Vec::new();
            let mut serializer = serde_json::Serializer::new(&mut expected);
            message.serialize_with_options(&mut serializer, &options).expect("text");
            let expected = String::from_utf8(expected).expect("text");
            let bytes = message.encode_to_vec();
            let whole = Room { at_item: usize::MAX, anywhere: usize::MAX };
            for (piece_bytes, room) in
                [(usize::MAX, whole), (1, whole), (round + 2, Room { at_item: 1, anywhere: round + 1 })]
            {
                assert_eq!(written(path, &bytes, piece_bytes, room).as_ref(), Ok(&expected), "{path} {message}");
            }
        }
    }
}

#[test]
fn an_item_is_only_split_at_the_output_limit() {
    let kv = |value: usize| tailwater_api::mvccpb::KeyValue { value: vec![7; value].into(), ..Default::default() };
    let answer = pb::RangeResponse { kvs: vec![kv(300), kv(3), kv(30)], count: 3, ..Default::default() };
    let mut message = Bytes::from(answer.encode_to_vec());
    let mut out = BytesMut::new();
    let mut writer = Codec::of("/etcdserverpb.KV/Range").begin_answer(message.len(), &mut out);
    let room = Room { at_item: 16, anywhere: 500 };
    let mut turn = || {
        let turn = writer.write(&mut message, &mut out, room);
        (turn, writer.is_after_item(), out.split().len())
    };
    assert_eq!(turn(), (Ok(Turn::Full), true, r#"{"kvs":[{"value":""}"#.len() + 400));
    assert_eq!(turn(), (Ok(Turn::Full), true, r#",{"value":"BwcH"}"#.len()));
    assert_eq!(turn(), (Ok(Turn::Full), true, r#",{"value":""}"#.len() + 40));
    assert_eq!(turn(), (Ok(Turn::Done), false, r#"],"count":"3"}"#.len()));
    // Even a long value respects the output limit.
    let mut message = Bytes::from(pb::RangeResponse { kvs: vec![kv(10_000)], ..Default::default() }.encode_to_vec());
    let mut writer = Codec::of("/etcdserverpb.KV/Range").begin_answer(message.len(), &mut out);
    assert_eq!(writer.write(&mut message, &mut out, room), Ok(Turn::Full));
    assert!((500..510).contains(&out.len()) && !writer.is_after_item(), "{}", out.len());
}

#[test]
fn malformed_responses_are_rejected() {
    let path = "/etcdserverpb.KV/Range";
    let whole = Room { at_item: usize::MAX, anywhere: usize::MAX };
    for (message, what) in [
        (&b"\x20\x01\x18\x01"[..], "count before more"),
        (b"\x18\x01\x18\x01", "more twice"),
        (b"\x12\x05", "a value longer than its message"),
        (b"\x20\xff", "a number without an end"),
        (b"\x20\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02", "a number of 65 bits"),
        (b"\x22\x00", "a count that is no number"),
        (b"\x00\x00", "a field without a number"),
        (b"\x0b", "a group"),
    ] {
        assert!(written(path, message, 1, whole).is_err(), "{what}");
        assert!(written(path, message, usize::MAX, whole).is_err(), "{what}");
    }
    // Unknown fields from a newer replica are skipped.
    let newer = b"\x20\x01\x78\xff\x01\x7a\x02xx\x7a\x00\x79xxxxxxxx\x7dxxxx";
    assert_eq!(written(path, newer, 1, whole).as_deref(), Ok(r#"{"count":"1"}"#));
}
