use tailwater_api::mvccpb::{Event, KeyValue};
use tailwater_client::api::response_op::Response;

use super::*;

const HEADER: Option<pb::ResponseHeader> =
    Some(pb::ResponseHeader { cluster_id: u64::MAX, member_id: 26, revision: 3, raft_term: 4 });
const HEADER_FIELDS: &str = r#""cluster_id":18446744073709551615,"member_id":26,"revision":3,"raft_term":4"#;

fn printer(format: Format) -> Printer {
    Printer { format, is_hex: false, is_value_only: false }
}

fn text(printer: Printer, answer: &Answer) -> String {
    let mut written = Vec::new();
    printer.write(answer, &mut written).expect("the format supports the answer");
    String::from_utf8(written).expect("text")
}

fn json_line(answer: &Answer) -> String {
    text(printer(Format::Json), answer).strip_suffix('\n').expect("a whole line").to_owned()
}

fn pair() -> KeyValue {
    KeyValue {
        key: "k".into(),
        create_revision: 1,
        mod_revision: 2,
        version: 3,
        value: vec![b'a', b'"', 0xff, b'b'].into(),
        lease: -5,
    }
}

/// Returns an answer of each kind, with all fields and with none.
fn responses() -> Vec<Response> {
    let pairs = vec![pair(), KeyValue::default(), KeyValue { value: vec![0xfb; 5000].into(), ..pair() }];
    vec![
        Response::ResponseRange(pb::RangeResponse { header: HEADER, kvs: pairs.clone(), more: true, count: 9 }),
        Response::ResponseRange(pb::RangeResponse::default()),
        Response::ResponsePut(pb::PutResponse { header: HEADER, prev_kv: Some(pair()) }),
        Response::ResponsePut(pb::PutResponse { header: Some(pb::ResponseHeader::default()), prev_kv: None }),
        Response::ResponseDeleteRange(pb::DeleteRangeResponse { header: HEADER, deleted: 3, prev_kvs: pairs }),
        Response::ResponseDeleteRange(pb::DeleteRangeResponse::default()),
        Response::ResponseTxn(pb::TxnResponse::default()),
    ]
}

#[test]
fn json_of_keys_is_the_same_as_by_their_descriptors() {
    let mut operations: Vec<_> = responses().into_iter().map(|it| pb::ResponseOp { response: Some(it) }).collect();
    operations.push(pb::ResponseOp::default());
    let txn = pb::TxnResponse { header: HEADER, succeeded: true, responses: operations };
    for response in responses().into_iter().chain([Response::ResponseTxn(txn)]) {
        let answer = match response {
            Response::ResponseRange(answer) => Answer::Get(answer),
            Response::ResponsePut(answer) => Answer::Put(answer),
            Response::ResponseDeleteRange(answer) => Answer::Delete(answer),
            Response::ResponseTxn(answer) => Answer::Txn(answer),
        };
        let message = answer.message().expect("one message");
        let reflected = Answer::Other(Other { text: String::new(), message, header: None });
        assert_eq!(json_line(&answer), json_line(&reflected));
    }
}

#[test]
fn json_of_events_is_etcdctls() {
    let deleted = KeyValue { key: "k".into(), mod_revision: 3, ..KeyValue::default() };
    let events = vec![
        Event { r#type: 0, kv: Some(pair()), prev_kv: None },
        Event { r#type: 1, kv: Some(deleted), prev_kv: Some(pair()) },
    ];
    let pair = r#"{"key":"aw==","create_revision":1,"mod_revision":2,"version":3,"value":"YSL/Yg==","lease":-5}"#;
    let put = format!(r#"{{"kv":{pair}}}"#);
    let delete = format!(r#"{{"type":1,"kv":{{"key":"aw==","mod_revision":3}},"prev_kv":{pair}}}"#);
    let end = r#""CompactRevision":0,"Canceled":false,"Created":false"#;
    assert_eq!(
        json_line(&Answer::Watch(pb::WatchResponse { header: HEADER, events, ..Default::default() })),
        format!(r#"{{"Header":{{{HEADER_FIELDS}}},"Events":[{put},{delete}],{end}}}"#)
    );
    assert_eq!(
        json_line(&Answer::Watch(pb::WatchResponse::default())),
        format!(r#"{{"Header":{{}},"Events":null,{end}}}"#)
    );
}

#[test]
fn json_of_a_lease_begins_with_the_fields_of_the_header() {
    let granted = pb::LeaseGrantResponse { header: HEADER, id: 7, ttl: 60, error: "<\n>".into() };
    assert_eq!(
        json_line(&Answer::LeaseGranted(granted)),
        format!(r#"{{{HEADER_FIELDS},"ID":7,"TTL":60,"Error":"\u003c\n\u003e"}}"#)
    );
    let answer = pb::LeaseTimeToLiveResponse::default();
    assert_eq!(
        json_line(&Answer::LeaseTimeToLive { answer, has_keys: true }),
        r#"{"id":0,"ttl":0,"granted-ttl":0,"keys":null}"#
    );
}

#[test]
fn fields_of_a_key_have_one_line_each() {
    let answer = Answer::Put(pb::PutResponse { header: HEADER, prev_kv: Some(pair()) });
    let expected = r#""ClusterID" : 18446744073709551615
"MemberID" : 26
"Revision" : 3
"RaftTerm" : 4
"PrevKey" : "k"
"PrevCreateRevision" : 1
"PrevModRevision" : 2
"PrevVersion" : 3
"PrevValue" : "a\"\xffb"
"PrevLease" : -5
"#;
    assert_eq!(text(printer(Format::Fields), &answer), expected);
}

/// Records the size of each write.
struct Sizes(Vec<usize>);

impl Write for Sizes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.push(bytes.len());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_long_list_is_written_in_chunks_and_a_failed_write_is_reported() {
    let kvs = vec![KeyValue { value: vec![b'v'; 1000].into(), ..pair() }; 500];
    let answer = Answer::Get(pb::RangeResponse { kvs, ..Default::default() });
    for format in [Format::Simple, Format::Fields, Format::Json] {
        let mut sizes = Sizes(Vec::new());
        printer(format).write(&answer, &mut sizes).expect("every write succeeds");
        assert!(sizes.0.iter().sum::<usize>() > 500_000, "{format:?}");
        assert!(sizes.0.iter().all(|size| *size <= 64 << 10), "{format:?}");

        let mut too_small = io::Cursor::new([0; 100]);
        printer(format).write(&answer, &mut too_small).expect_err("the output is full");
    }
}
