//! Durations, sizes and tables as people type and read them. Where etcd's tools have a format, this is that format.

pub mod duration;
pub mod size;
pub mod table;
