//! Renders `/metrics`.

pub mod exposition;
pub(crate) mod help;
pub mod histogram;
pub mod process;
pub(crate) mod samples;
pub mod tenants;
