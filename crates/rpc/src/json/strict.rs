//! Rejects JSON that our message parser would accept, but that etcd's parser (protojson) does not:
//!
//! * a duplicate field, even if it is null or uses the field's other name;
//! * an invalid string in the value of an unknown field.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;

use prost_reflect::{Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::StreamDeserializer;

/// Checks the first value in `json` as a message of this type.
///
/// # Errors
/// Fails if the input has a duplicate field or an invalid string, or is not JSON.
pub(super) fn check(json: &[u8], message: &MessageDescriptor) -> Result<(), serde_json::Error> {
    Message(Cow::Borrowed(message)).deserialize(&mut serde_json::Deserializer::from_slice(json))?;
    // That has checked the syntax. A string can now be invalid only by its encoding, or by half a surrogate pair.
    if str::from_utf8(json).is_ok_and(|text| !text.contains(r"\u")) {
        return Ok(());
    }
    let mut values: StreamDeserializer<'_, _, IgnoredAny> = serde_json::Deserializer::from_slice(json).into_iter();
    values.next().transpose()?;
    texts(&json[..values.byte_offset()])
}

/// Validates every string in well-formed JSON.
fn texts(json: &[u8]) -> Result<(), serde_json::Error> {
    let mut begin = None;
    let mut at = 0;
    while let Some(&byte) = json.get(at) {
        match (byte, begin) {
            (b'"', None) => begin = Some(at),
            (b'"', Some(first)) => {
                serde_json::from_slice::<Cow<'_, str>>(&json[first..=at])?;
                begin = None;
            }
            // An escaped character can't end the string.
            (b'\\', Some(_)) => at += 1,
            _ => {}
        }
        at += 1;
    }
    Ok(())
}

/// Visits the fields of a message, or of each message in a list.
struct Message<'a>(Cow<'a, MessageDescriptor>);

impl<'de> DeserializeSeed<'de> for Message<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Message<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a message")
    }

    /// Null means that the message is absent.
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(Message(Cow::Borrowed(&self.0)))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut seen = HashSet::new();
        while let Some(name) = fields.next_key::<Cow<'_, str>>()? {
            let field = self.0.get_field_by_json_name(&name).or_else(|| self.0.get_field_by_name(&name));
            if let Some(field) = &field
                && !seen.insert(field.number())
            {
                return Err(A::Error::custom(format_args!("duplicate field {name:?}")));
            }
            match field.map(|field| field.kind()) {
                Some(Kind::Message(message)) => fields.next_value_seed(Message(Cow::Owned(message)))?,
                _ => drop(fields.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }
}
