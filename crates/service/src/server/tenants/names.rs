//! The name that identifies a client for accounting and fair queuing.

use std::net::IpAddr;

use tailwater_api::tenants::Activity;
use tailwater_model::fair::Flow;

use crate::auth::Credentials;
use crate::server::ApiServer;

/// Longer names are truncated in `top` and in the request log.
pub(super) const NAME_BYTES_MAX: usize = 256;

/// Returns an empty row for `top`.
pub(super) fn row(name: &[u8], ip: Option<IpAddr>) -> Activity {
    let name = name[..name.len().min(NAME_BYTES_MAX)].to_vec();
    let address = ip.map(|ip| ip.to_string());
    Activity { name: name.into(), address: address.unwrap_or_default(), ..Activity::default() }
}

impl Credentials {
    /// Returns the user name, falling back to the name in the certificate. Empty if there is neither.
    pub(super) fn name<'a>(&'a self, user: &'a str) -> &'a str {
        if user.is_empty() { self.common_name().unwrap_or_default() } else { user }
    }

    /// Returns this connection's flow for fair queuing. A client without a name is identified by its address.
    pub(crate) fn flow(&self, user: &str) -> Flow {
        let ip = self.origin.folded_ip();
        let connection = ip ^ u32::from(self.origin.peer.port()) << 16;
        match self.name(user) {
            "" => Flow::new(&ip.to_be_bytes(), connection),
            name => Flow::new(name.as_bytes(), connection),
        }
    }
}

impl ApiServer {
    /// The authenticated user; empty if there is none.
    pub(crate) fn user_of(&self, credentials: &Credentials) -> String {
        self.identify(&self.auth(), credentials).unwrap_or_default().user
    }
}
