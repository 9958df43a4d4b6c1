//! Tells systemd, through `NOTIFY_SOCKET`, that the node is ready, and what `systemctl status` should show.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tailwater_consensus::Promotion;
use tailwater_text::without_controls;

use super::Conditions;

/// systemd ignores a message above 4 KiB.
const STATUS_CHARS_MAX: usize = 500;

/// How the status of a learner begins. `tailwater bundle install` looks for these texts.
pub const STATUS_OF_SUCCESSOR: &str = "this member replaces a lost one, and doesn't vote yet";
/// See [`STATUS_OF_SUCCESSOR`].
pub const STATUS_OF_LEARNER: &str = "this member is a learner";

#[derive(Default)]
pub(super) struct StatusLine {
    /// Set for a learner. That is no condition, because a learner may be meant to stay one.
    pub(super) promotion: Option<Promotion>,
    /// The last `STATUS=` that was sent.
    sent: String,
}

impl StatusLine {
    pub(super) fn show(&mut self, conditions: &Conditions) {
        let message = status(self.promotion, conditions);
        // The monitor must not wait for the service manager. After a failure, the next round tries again.
        if message != self.sent && notify(&message, false).is_ok() {
            self.sent = message;
        }
    }
}

pub(super) fn status(promotion: Option<Promotion>, conditions: &Conditions) -> String {
    let learner = match promotion {
        Some(Promotion::ByLeader) => STATUS_OF_SUCCESSOR,
        Some(Promotion::ByOperator) => STATUS_OF_LEARNER,
        None => "",
    };
    let problems = conditions.summary();
    let summary = [learner, &problems].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ");
    // A newline would begin another assignment.
    let line: String = without_controls(&summary, &[]).chars().take(STATUS_CHARS_MAX).collect();
    format!("STATUS={}", if line.is_empty() { "all is well" } else { &line })
}

/// Tells the service manager, if there is one, that the node is ready. A failure is only logged.
pub fn tell_ready() {
    if let Err(error) = notify("READY=1", true) {
        tracing::warn!(%error, "could not notify the service manager");
    }
}

fn notify(message: &str, may_wait: bool) -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let datagram = UnixDatagram::unbound()?;
    datagram.set_nonblocking(!may_wait)?;
    datagram.send_to_addr(message.as_bytes(), &address).map(drop)
}
