//! Gives lines their priority in systemd's journal, which takes it from a prefix such as `<3>`.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write as _;
use std::os::fd::AsFd;

use tailwater_text::without_controls;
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
#[must_use]
pub fn error_prefix() -> &'static str {
    if is_journal(std::io::stderr()) { prefix(Level::ERROR) } else { "" }
}

/// Makes a panic one line with the priority of an error, if the standard error leads to the journal.
pub fn report_panics_as_errors() {
    let prefix = error_prefix();
    if prefix.is_empty() {
        return;
    }
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let line = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>")).replace('\n', " ");
        let mut text = format!("{prefix}{}\n", without_controls(&line, &[]));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &backtrace.to_string();
        }
        std::io::stderr().write_all(text.as_bytes()).ok();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::process::Command;

    use super::*;

    /// The hook belongs to the whole process, so the test runs itself again.
    #[test]
    fn a_panic_is_one_line_with_the_priority_of_an_error() {
        const IS_CHILD: &str = "PANIC_FOR_THE_JOURNAL";
        if std::env::var_os(IS_CHILD).is_some() {
            report_panics_as_errors();
            panic!("first\nsecond");
        }
        let journal = tempfile::NamedTempFile::new().expect("a file");
        let found = journal.as_file().metadata().expect("it exists");
        let mut child = Command::new(std::env::current_exe().expect("this test"));
        child.arg("a_panic_is_one_line").env(IS_CHILD, "1").stderr(journal.reopen().expect("it exists"));
        child.env("JOURNAL_STREAM", format!("{}:{}", found.dev(), found.ino())).output().expect("it runs");
        let text = std::fs::read_to_string(&journal).expect("text");
        assert!(text.lines().any(|line| line.starts_with("<3>thread") && line.ends_with("first second")), "{text}");
    }
}
