//! Writes a message of any type by its descriptor. Fields with a zero value are omitted.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage as _, Value};

use super::writer::Json;
use crate::output::Encoded;

static TYPES: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("the build has written it"));

pub(super) fn write(json: &mut Json<'_, '_>, encoded: &Encoded) {
    let name = format!("etcdserverpb.{}", encoded.name);
    let descriptor = TYPES.get_message_by_name(&name).expect("a type of the proto files");
    let decoded = DynamicMessage::decode(descriptor, encoded.bytes.as_slice());
    message(json, &decoded.expect("bytes that were just encoded as this type"));
}

fn message(json: &mut Json<'_, '_>, of: &DynamicMessage) {
    let descriptor = of.descriptor();
    json.object(|json| {
        for field in descriptor.fields().filter(|field| of.has_field(field)) {
            let content = of.get_field(&field);
            // A oneof's field is nested in an object under the oneof's name.
            match field.containing_oneof() {
                Some(choice) => {
                    json.name(&capitalized(choice.name())).object(|json| value(json.name(field.name()), &content));
                }
                None => value(json.name(field.name()), &content),
            }
        }
    });
}

fn capitalized(name: &str) -> String {
    let mut letters = name.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

fn value(json: &mut Json<'_, '_>, of: &Value) {
    match of {
        Value::Bool(flag) => json.plain(flag),
        Value::I32(number) | Value::EnumNumber(number) => json.plain(number),
        Value::I64(number) => json.plain(number),
        Value::U32(number) => json.plain(number),
        Value::U64(number) => json.plain(number),
        Value::F32(number) => json.plain(number),
        Value::F64(number) => json.plain(number),
        Value::String(text) => json.string(text),
        Value::Bytes(bytes) => json.bytes(bytes),
        Value::Message(inner) => message(json, inner),
        Value::List(items) => json.array(items, value),
        Value::Map(_) => unreachable!("etcd's messages have no maps"),
    }
}
