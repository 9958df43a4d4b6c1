//! Gives lines their priority in systemd's journal, which takes it from a prefix such as `<3>`.

use std::os::fd::AsFd;

use tracing::Level;

/// Whether `stream` leads to the journal. A child process inherits `JOURNAL_STREAM` even if its output goes elsewhere,
/// so the variable names the stream by its device and inode.
pub(super) fn is_journal(stream: impl AsFd) -> bool {
    let own = rustix::fs::fstat(stream).map(|found| format!("{}:{}", found.st_dev, found.st_ino));
    std::env::var("JOURNAL_STREAM").is_ok_and(|named| own == Ok(named))
}

pub(super) fn prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// Returns what must precede an error that is printed without the log.
#[doc(hidden)]
#[must_use]
pub fn error_prefix() -> &'static str {
    if is_journal(std::io::stderr()) { prefix(Level::ERROR) } else { "" }
}
