//! Writes JSON as Go's `encoding/json` does.

use std::fmt::Display;

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;

use crate::output::sink::Sink;

/// Writes values, and the commas between them.
pub(super) struct Json<'a, 'b> {
    out: &'a mut Sink<'b>,
    is_after_value: bool,
}

impl<'a, 'b> Json<'a, 'b> {
    pub(super) fn new(out: &'a mut Sink<'b>) -> Self {
        Self { out, is_after_value: false }
    }

    pub(super) fn object(&mut self, write_fields: impl FnOnce(&mut Self)) {
        self.open("{");
        write_fields(self);
        self.close("}");
    }

    /// Begins a field, whose value must follow. The name isn't escaped.
    pub(super) fn name(&mut self, name: &str) -> &mut Self {
        self.open("\"");
        self.out.put(name);
        self.out.put("\":");
        self
    }

    pub(super) fn array<T>(&mut self, items: &[T], write_item: impl Fn(&mut Self, &T)) {
        self.open("[");
        for item in items {
            write_item(self, item);
        }
        self.close("]");
    }

    /// Writes an array, or `null` if there are no items.
    pub(super) fn array_or_null<T>(&mut self, items: &[T], write_item: impl Fn(&mut Self, &T)) {
        if items.is_empty() { self.plain("null") } else { self.array(items, write_item) }
    }

    /// Writes a number, a boolean, or other text that is JSON already.
    pub(super) fn plain(&mut self, value: impl Display) {
        self.separate();
        write!(self.out, "{value}");
        self.is_after_value = true;
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.plain(format_args!("\"{}\"", Base64Display::new(bytes, &BASE64_STANDARD)));
    }

    /// Writes a string, with HTML-sensitive characters escaped.
    pub(super) fn string(&mut self, text: &str) {
        let mut escaped = String::new();
        for c in serde_json::Value::from(text).to_string().chars() {
            match c {
                '<' => escaped.push_str("\\u003c"),
                '>' => escaped.push_str("\\u003e"),
                '&' => escaped.push_str("\\u0026"),
                '\u{2028}' => escaped.push_str("\\u2028"),
                '\u{2029}' => escaped.push_str("\\u2029"),
                c => escaped.push(c),
            }
        }
        self.plain(escaped);
    }

    fn open(&mut self, mark: &str) {
        self.separate();
        self.out.put(mark);
        self.is_after_value = false;
    }

    fn close(&mut self, mark: &str) {
        self.out.put(mark);
        self.is_after_value = true;
    }

    fn separate(&mut self) {
        if self.is_after_value {
            self.out.put(",");
        }
    }
}
