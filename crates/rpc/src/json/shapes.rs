//! Descriptions of the response message types, for [`super::writer`].

use std::collections::HashMap;

use prost_reflect::{Cardinality, FieldDescriptor, MessageDescriptor};

/// A message type.
#[derive(Debug, Default)]
pub(super) struct Shape {
    fields: Vec<Field>,
}

/// A field of a message type.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    /// The field name as written in JSON, including the quotes and colon.
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) is_list: bool,
    /// Whether the field is written even if its value is zero. Protobuf encoders omit zero values for all other fields.
    pub(super) shows_zero: bool,
    /// Whether the field belongs to a oneof, in which at most one field is set.
    pub(super) is_one_of: bool,
}

/// A field's type, which determines how its value is written.
#[derive(Debug)]
pub(super) enum Kind {
    Bool,
    Int32,
    Uint32,
    Int64,
    Uint64,
    /// An enum, with the name for each number.
    Enum(HashMap<i32, String>),
    Text,
    Bytes,
    /// A nested message, with the index of its type.
    Message(usize),
}

impl Kind {
    pub(super) fn is_number(&self) -> bool {
        !matches!(self, Self::Text | Self::Bytes | Self::Message(_))
    }
}

impl Shape {
    pub(super) fn field(&self, number: u32) -> Option<&Field> {
        self.fields.iter().find(|field| field.number == number)
    }
}

/// A set of message types that may refer to each other.
#[derive(Debug, Default)]
pub(super) struct Shapes {
    all: Vec<Shape>,
    by_name: HashMap<String, usize>,
}

impl Shapes {
    pub(super) fn get(&self, index: usize) -> &Shape {
        &self.all[index]
    }

    /// Returns the index of a type. If the type isn't in the set yet, adds it along with all types that it refers to.
    ///
    /// # Panics
    /// Panics if the type has a kind of field that no etcd response uses.
    pub(super) fn add(&mut self, message: &MessageDescriptor) -> usize {
        if let Some(&known) = self.by_name.get(message.full_name()) {
            return known;
        }
        let index = self.all.len();
        self.by_name.insert(message.full_name().to_owned(), index);
        self.all.push(Shape::default());
        // Protobuf represents each `optional` field as its own oneof.
        let choices = message.oneofs().filter(|choice| !choice.is_synthetic());
        assert!(choices.count() <= 1, "{} has several choices", message.full_name());
        let fields = message.fields().map(|field| self.field(&field)).collect();
        self.all[index].fields = fields;
        index
    }

    fn field(&mut self, field: &FieldDescriptor) -> Field {
        use prost_reflect::Kind as Described;
        let kind = match field.kind() {
            Described::Bool => Kind::Bool,
            Described::Int32 => Kind::Int32,
            Described::Uint32 => Kind::Uint32,
            Described::Int64 => Kind::Int64,
            Described::Uint64 => Kind::Uint64,
            Described::Enum(names) => {
                Kind::Enum(names.values().map(|value| (value.number(), value.name().to_owned())).collect())
            }
            Described::String => Kind::Text,
            Described::Bytes => Kind::Bytes,
            Described::Message(message) => Kind::Message(self.add(&message)),
            other => panic!("{} is a {other:?}, which can't be written", field.full_name()),
        };
        let is_list = field.cardinality() == Cardinality::Repeated;
        let is_strange = field.is_map() || (is_list && kind.is_number());
        assert!(!is_strange, "{} can't be written", field.full_name());
        Field {
            number: field.number(),
            name: format!("\"{}\":", field.name()),
            kind,
            is_list,
            shows_zero: is_list || field.supports_presence(),
            is_one_of: field.containing_oneof().is_some_and(|choice| !choice.is_synthetic()),
        }
    }
}
