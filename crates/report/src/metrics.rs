//! Renders `/metrics`.

pub(crate) mod exposition;
pub(crate) mod help;
pub(crate) mod histogram;
pub(crate) mod process;
pub(crate) mod samples;
pub(crate) mod tenants;
