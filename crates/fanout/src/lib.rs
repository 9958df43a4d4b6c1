//! A fanout follows a tail, keeps the live keys and recent history in memory, and serves reads and watches from there.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! A fanout never proposes or votes, and it needs no disk. The entry point is [`Fanout`]. Each Watch RPC is one
//! [`WatchStream`], and [`Fanout::source`] lets other fanouts follow this one.
//!
//! One thread reads batches from the source, adds them to the store, matches them against groups of watchers, and wakes
//! the affected streams. A stream pulls its next piece of output when its client can accept more; `watch/delivery.rs`
//! decides what that piece contains. All flow control happens there.
//!
//! Invariants:
//!
//! * A slow client never delays the tail or another watcher. It holds only a cursor, one chunk, and a
//!   claim for a larger event, which gives way when others need the memory.
//! * A revision becomes visible all at once, after all of its events are stored.
//! * Progress for revision R is sent after every matching event up to R, and before any later event.
//! * A watch that starts below the compacted revision is accepted only if it provably hasn't missed any events.

mod config;
mod follow;
mod handle;
mod hub;
mod load;
pub mod measuring;
pub mod metrics;
mod read;
mod source;
mod store;
mod watch;

pub use crate::hub::Clock;
pub use config::FanoutConfig;
pub use handle::{Fanout, ReadSnapshot};
pub use handle::{FanoutParts, assemble};
pub use load::sockets::SocketShare;
pub use load::text_memory::TextMemory;
pub use read::list::{ListChunk, ListEnd, ListQuery, ListStream};
pub use read::{ANSWER_BYTES_MAX, ListPermit, RangeAnswer, RangeQuery, ReadError};
pub use source::member_source::MemberSource;
pub use watch::follow_ups::FOLLOW_UP_PERIOD;
pub use watch::{CreateWatch, StreamEnd, WatchControl, WatchFilter, WatchStream};
