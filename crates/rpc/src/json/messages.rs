//! Converts messages between protobuf and JSON using their descriptors.

use std::collections::HashMap;
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor};
use tailwater_state::LimitError;

use super::shapes::Shapes;
use super::strict;
use super::writer::{Malformed, Room, Turn, Writer};
use crate::descriptors::DESCRIPTORS;
use crate::methods::Method;
use crate::status::Fault;

/// The message types of all methods.
static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let mut answers = Shapes::default();
    let mut codec = |path: &'static str| {
        let (service, name) = path[1..].split_once('/').expect("a path names service and method");
        let service = DESCRIPTORS.get_service_by_name(service).expect("every service is in the descriptors");
        let method = service.methods().find(|method| method.name() == name);
        let method = method.expect("every method is in the descriptors");
        (path, Codec { request: method.input(), answer: answers.add(&method.output()) })
    };
    let codecs = Method::ALL
        .iter()
        .filter(|method| method.is_of_etcd() || !method.json_paths().is_empty())
        .map(|method| codec(method.path()))
        .collect();
    Types { codecs, answers }
});

struct Types {
    /// The codec of each method, keyed by path.
    codecs: HashMap<&'static str, Codec>,
    answers: Shapes,
}

/// Reads the requests and writes the responses of one method.
#[derive(Clone, Debug)]
pub(super) struct Codec {
    request: MessageDescriptor,
    /// Index of the response type in `Types::answers`.
    answer: usize,
}

impl Codec {
    /// Returns the codec for a method. The method must also exist in etcd, or have a JSON path.
    pub(super) fn of(path: &str) -> Self {
        TYPES.codecs[path].clone()
    }

    /// Converts the first value in `json` to a protobuf request. Empty input means an empty message. Unknown fields and
    /// unknown enum names are ignored, as in etcd. But a misspelt change of a quota must not look like a success.
    pub(super) fn request(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        if json.iter().all(u8::is_ascii_whitespace) {
            return Ok(Vec::new());
        }
        let options = DeserializeOptions::new().deny_unknown_fields(self.request.name() == "QuotasRequest");
        let mut input = serde_json::Deserializer::from_slice(json);
        let message = DynamicMessage::deserialize_with_options(self.request.clone(), &mut input, &options);
        match message.and_then(|message| strict::check(json, &self.request).map(|()| message)) {
            Ok(message) => Ok(message.encode_to_vec()),
            Err(error) if error.is_eof() => Err("unexpected EOF".to_owned()),
            // The JSON parser stops at a nesting depth of 128, which corresponds to 42 nested txns.
            Err(error) if self.request.name() == "TxnRequest" && error.to_string().contains("recursion limit") => {
                Err(Fault::from(LimitError::TxnLevels).status().1.to_owned())
            }
            Err(error) => Err(described(&error)),
        }
    }

    /// Starts converting a response of `len` bytes to JSON. Fields are named as in the proto files, and zero values are
    /// omitted.
    pub(super) fn begin_answer(&self, len: usize, out: &mut BytesMut) -> Writer {
        Writer::begin(&TYPES.answers, self.answer, len, out)
    }

    /// Converts a complete response to JSON.
    pub(super) fn answer(&self, mut message: Bytes) -> Result<BytesMut, Malformed> {
        let mut out = BytesMut::new();
        let mut writer = self.begin_answer(message.len(), &mut out);
        let turn = writer.write(&mut message, &mut out, Room { at_item: usize::MAX, anywhere: usize::MAX })?;
        if turn == Turn::Done { Ok(out) } else { Err(Malformed::CUT) }
    }
}

/// Formats an error as protojson does: the location, then the problem.
fn described(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let place = format!(" at line {} column {}", error.line(), error.column());
    let what = text.strip_suffix(&place).unwrap_or(&text);
    let kind = if error.is_syntax() { "proto: syntax error" } else { "proto:" };
    format!("{kind} (line {}:{}): {what}", error.line(), error.column())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(path: &str, json: &str) -> Vec<u8> {
        Codec::of(path).request(json.as_bytes()).expect("a request")
    }

    #[test]
    fn both_field_names_and_quoted_integers_are_accepted() {
        let path = "/etcdserverpb.KV/Range";
        let plain = encoded(path, r#"{"key":"Zm9v","range_end":"Zm9w","sort_order":"DESCEND","limit":7}"#);
        let camel = encoded(path, r#"{"key":"Zm9v","rangeEnd":"Zm9w","sortOrder":2,"limit":"7"}"#);
        assert_eq!(plain, camel);
        assert_eq!(encoded(path, r#"{"key":"Zm9v","nope":[{}],"sort_order":"NOPE"} trailing"#), b"\n\x03foo");
        assert_eq!(encoded(path, " \n"), b"");
    }

    #[test]
    fn invalid_requests_are_reported_with_their_location() {
        let refused = |json: &str| Codec::of("/etcdserverpb.KV/Range").request(json.as_bytes()).expect_err(json);
        assert_eq!(refused(r#"{"key":"Zm9v""#), "unexpected EOF");
        for (json, beginning) in [
            (r#"{"key":12}"#, "proto: (line 1:"),
            (r####"{"key":"###"}"####, "proto: (line 1:"),
            (r#"{"limit":"x"}"#, "proto: (line 1:"),
            (r"{]", "proto: syntax error (line 1:2): "),
            (r#"{"limit":1,"limit":1}"#, "proto: (line 1:"),
            (r#"{"rangeEnd":null,"range_end":"Zm9v"}"#, "proto: (line 1:"),
            (r#"{"nope":[{"":"\ud800"}]}"#, "proto: syntax error (line 1:"),
        ] {
            assert!(refused(json).starts_with(beginning), "{json}: {}", refused(json));
        }
        let not_utf8 = b"{\"nope\":{\"\xff\":1}}";
        Codec::of("/etcdserverpb.KV/Range").request(not_utf8).expect_err("no text");
        for same in [r#"{"nope":1,"nope":"\u00e4\"\\"}"#, r#"{"nope":null} {"limit":1,"limit":1}"#, r#"{"nope":1e999}"#]
        {
            assert_eq!(encoded("/etcdserverpb.KV/Range", same), b"", "{same}");
        }
        let txn = |json: &str| Codec::of("/etcdserverpb.KV/Txn").request(json.as_bytes());
        txn(r#"{"success":[{"requestRange":null,"request_range":{}}]}"#).expect_err("one field by two names");
        txn(r#"{"success":[{"request_put":null,"request_range":{}},null,{}]}"#)
            .expect_err("null is no message of a list");
        txn(r#"{"success":[{"request_put":null,"request_range":{}},{}]}"#).expect("two fields");
        let nested = "{\"success\":[{\"request_txn\":".repeat(200);
        let refused = Codec::of("/etcdserverpb.KV/Txn").request(nested.as_bytes()).expect_err("too deep");
        assert_eq!(refused, "tailwater: txns may be nested at most 40 levels deep");
    }

    #[test]
    fn strings_of_unknown_fields_are_checked_up_to_the_end_of_the_message() {
        let codec = Codec::of("/etcdserverpb.KV/Put");
        let request =
            |text: &[u8], after: &[u8]| codec.request(&[&br#"{"nope":[""#[..], text, b"\"]}", after].concat());
        for valid in [&b"plain"[..], "ä".as_bytes(), br"\n\/", br"\\u", br"\ud83d\ude00"] {
            for after in [&b""[..], b"\xff", br#""\ud800""#] {
                assert_eq!(request(valid, after), Ok(Vec::new()), "{}", valid.escape_ascii());
            }
        }
        for invalid in [&b"\xff"[..], b"\n", b"a\x01", br"\q", br"\udc00", br"\u12"] {
            assert!(request(invalid, b"").is_err(), "{}", invalid.escape_ascii());
        }
    }

    #[test]
    fn responses_omit_zero_values() {
        let status = tailwater_api::etcdserverpb::StatusResponse {
            db_size: 4096,
            raft_index: 3,
            errors: vec!["e".to_owned()],
            ..Default::default()
        };
        let json = Codec::of("/etcdserverpb.Maintenance/Status").answer(status.encode_to_vec().into());
        let json = String::from_utf8(json.expect("a message").into()).expect("text");
        assert_eq!(json, r#"{"dbSize":"4096","raftIndex":"3","errors":["e"]}"#);
    }
}
