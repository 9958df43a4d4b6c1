//! Sets up a gRPC channel. The caller's connector dials the socket, with TLS if the origin needs it.

use std::time::Duration;

use http::Uri;
use tonic::transport::Endpoint;

/// The HTTP/2 settings of a channel.
#[derive(Clone, Copy, Debug)]
pub struct ChannelConfig {
    /// How long the connection may be idle before a ping is sent.
    pub ping_interval: Duration,
    /// The connection fails if a ping isn't answered within this time.
    pub ping_timeout: Duration,
    /// Whether to ping while no call is open. A server's client port disconnects clients that do this.
    pub pings_while_idle: bool,
    /// How many bytes the server may send ahead of the reader on one stream.
    pub stream_window_bytes: u32,
    /// How many streams can fill their windows before the whole connection blocks.
    ///
    /// h2 also counts each unread frame smaller than 256 bytes as 256 bytes, and closes the connection once this
    /// overhead reaches half of the connection's window. So set this to about ten for a stream of small messages that
    /// may go unread.
    pub full_streams: u32,
}

impl ChannelConfig {
    /// Returns the endpoint for an origin such as `https://m1:2380`.
    ///
    /// # Errors
    /// Fails if `origin` is not a URL.
    pub fn endpoint(&self, origin: &str) -> Result<Endpoint, http::uri::InvalidUri> {
        // Give tonic an http: URL, and leave TLS to the connector. If another crate enables tonic's TLS feature, tonic
        // rejects an https: URL unless TLS is configured in tonic itself.
        let plain: Uri = origin.replacen("https://", "http://", 1).parse()?;
        Ok(Endpoint::from(plain)
            .origin(origin.parse()?)
            .http2_keep_alive_interval(self.ping_interval)
            .keep_alive_timeout(self.ping_timeout)
            .keep_alive_while_idle(self.pings_while_idle)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.stream_window_bytes.saturating_mul(self.full_streams)))
    }
}
