//! Records the metrics of a process, and renders `/metrics`. Start at [`Recorder`].

mod buckets;
mod family;
mod help;
mod line;
pub mod process;
mod recorder;
mod samples;
pub mod tenants;

pub use recorder::Recorder;
