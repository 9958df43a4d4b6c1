//! A line of `/metrics` that has a value.

use std::fmt::Write as _;

pub(crate) struct Line<'a> {
    pub(crate) name: &'a str,
    /// The labels as rendered, without their braces.
    pub(crate) labels: &'a str,
    pub(crate) value: Number,
}

#[derive(Clone, Copy)]
pub(crate) enum Number {
    Count(u64),
    Float(f64),
}

impl Line<'_> {
    pub(super) fn write(&self, out: &mut String) {
        out.push_str(self.name);
        if !self.labels.is_empty() {
            out.push('{');
            out.push_str(self.labels);
            out.push('}');
        }
        let written = match self.value {
            Number::Count(count) => writeln!(out, " {count}"),
            Number::Float(float) => writeln!(out, " {float}"),
        };
        written.expect("writing to a string cannot fail");
    }
}

impl From<Number> for f64 {
    fn from(number: Number) -> Self {
        match number {
            Number::Count(count) => count as Self,
            Number::Float(float) => float,
        }
    }
}
