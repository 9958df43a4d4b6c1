//! Checks that must hold for any client input. They are called by the fuzz targets, and by the tests that replay inputs
//! found by fuzzing.

pub use crate::auth::fuzzing::{claims, token};
use crate::methods::maintenance::major_minor;
use crate::probe::Query;

/// Feeds the input to the parsers for versions and query strings.
#[must_use]
pub fn version_or_query(data: &[u8]) -> bool {
    str::from_utf8(data).is_ok_and(|text| major_minor(text).is_some() | (Query::parse(text) != Query::default()))
}
