//! Tells systemd, through `NOTIFY_SOCKET`, that the node is ready, and what `systemctl status` should show.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tailwater_text::without_controls;

use super::Conditions;

/// systemd ignores a message above 4 KiB.
const STATUS_CHARS_MAX: usize = 500;

/// The last `STATUS=` that was sent.
#[derive(Default)]
pub(super) struct StatusLine(String);

impl StatusLine {
    pub(super) fn show(&mut self, conditions: &Conditions) {
        let message = status(conditions);
        // The monitor must not wait for the service manager. After a failure, the next round tries again.
        if message != self.0 && notify(&message, false).is_ok() {
            self.0 = message;
        }
    }
}

pub(super) fn status(conditions: &Conditions) -> String {
    let summary = conditions.summary();
    // A newline would begin another assignment.
    let line: String = without_controls(&summary, &[]).chars().take(STATUS_CHARS_MAX).collect();
    format!("STATUS={}", if line.is_empty() { "all is well" } else { &line })
}

pub(crate) fn tell_ready() {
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
