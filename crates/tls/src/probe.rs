//! Checks whether a server responds and accepts our certificate.
//!
//! With TLS 1.3, a client's handshake completes before the server has checked the client's certificate. The rejection
//! arrives later, and the HTTP libraries report it as a broken connection. To get the real reason, we open a second
//! connection that just waits for a response.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::connect::within;
use crate::rejection::REMOTE_ERROR;
use crate::{ClientTls, Protocol, Target};

/// The HTTP/2 connection preface, including an empty SETTINGS frame.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The first byte of a TLS server's response to plaintext. An HTTP/2 server's first byte is 0.
const ALERT_RECORD: u8 = 21;
/// The maximum time to delay an error report while probing for a more specific message.
const REFUSAL_WITHIN: Duration = Duration::from_secs(1);

impl Target {
    /// Connects to an HTTP/2 server, and waits for its first byte. That wait has the same timeout as each step of
    /// [`Target::dial_within`].
    ///
    /// # Errors
    /// The error kind is [`io::ErrorKind::PermissionDenied`] if the server rejects the connection. The message then
    /// identifies our certificate. See also [`Target::dial_within`].
    pub async fn probe_within(&self, tls: Option<&ClientTls>, step_max: Duration) -> io::Result<()> {
        let is_alert = |error: &io::Error| error.to_string().starts_with(REMOTE_ERROR);
        let error = match self.dial_within(tls, Protocol::Http2, step_max).await {
            Err(error) if is_alert(&error) => error,
            dialed => {
                let mut stream = dialed?;
                // After a rejection the write may fail, but only the read returns the reason.
                stream.write_all(GREETING).await.and(stream.flush().await).ok();
                match within(step_max, stream.read_u8()).await {
                    Ok(ALERT_RECORD) => return Err(io::Error::other("the server expects TLS; use an https: URL")),
                    Ok(_) => return Ok(()),
                    Err(error) if is_alert(&error) => error,
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
                    Err(_) if !self.is_secure() => return Err(io::Error::other("the server closed the connection")),
                    Err(_) => io::Error::other(
                        "the server closed the connection after the TLS handshake: either it isn't ready yet, or the \
                         client certificate is revoked or not valid for the client's address; see the server's log",
                    ),
                }
            }
        };
        let own =
            tls.and_then(ClientTls::certificate_file).map_or("no certificate".into(), |file| file.to_string_lossy());
        Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("{error}. We present {own}")))
    }
}

impl ClientTls {
    /// If the server at `url` uses TLS and rejects our connection, returns the reason. Call this after a connection has
    /// broken.
    pub async fn refusal_by(&self, url: &str) -> Option<String> {
        let target = Target::of(url).filter(Target::is_secure)?;
        let error = tokio::time::timeout(REFUSAL_WITHIN, Box::pin(target.probe_within(Some(self), Duration::MAX)))
            .await
            .ok()?
            .err()?;
        (error.kind() == io::ErrorKind::PermissionDenied).then(|| error.to_string())
    }
}
