//! TLS for the client and peer ports, configured as in etcd.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! This crate handles files, certificates and handshakes. It knows nothing about HTTP or the services on top. It
//! returns a certificate's common name and leaves authorization to the caller.
//!
//! Start at [`TlsConfig`] (the settings), [`Door`] (incoming connections: plaintext, TLS or both) and [`ClientTls`]
//! (outgoing connections). The files are checked on every handshake and reloaded if they have changed. If the new files
//! are unusable, a warning is logged and the previous ones stay in use. This node's certificate and key, the CA file
//! and the revocation list are reloaded independently.
//!
//! Invariants:
//! - With a CA file or `client_cert_auth`, a [`Door`] accepts a TLS connection only if its certificate is verified, is
//!   within its validity period, is not revoked, and has an allowed name.
//! - A connection that is served through its [`Closer`] ends when new [`Rules`] refuse its certificate.
//! - Every connection uses the same validator, which never accepts a chain that Go's `crypto/x509` rejects.
//! - Sessions are never resumed, so each connection's certificate is checked against the current files.
//! - A handshake begins within [`HANDSHAKE_MAX`], and takes at most that long.

mod certificate;
mod client;
mod closing;
mod config;
mod connect;
mod door;
mod files;
pub mod fuzzing;
mod inspect;
mod keys;
mod names;
mod overlap;
mod own;
mod pem;
mod presented;
mod probe;
mod reading;
mod rejection;
mod reload;
mod rules;
mod self_signed;
mod server;
mod stream;
mod target;
mod trusted;
mod verify;
mod x509;

pub use certificate::PeerCertificate;
pub use client::{ClientTls, Protocol, dial, loopback};
pub use closing::{Closable, Closer, OpenConnections};
pub use config::{CipherSuites, TlsConfig, TlsVersions};
pub use connect::LOOKUP_MAX;
pub use door::{Accepted, Arrival, Door, HANDSHAKE_MAX};
pub use files::TlsError;
pub use inspect::{Inspected, Validity};
pub use keys::{private_key, public_key};
pub use overlap::shared_authority;
pub use presented::Presented;
pub use rejection::Rejected;
pub use rules::{LiveRules, RevocationFile, Rules, Serials};
pub use self_signed::self_signed;
pub use server::ServerTls;
pub use stream::{Duplex, Stream};
pub use target::{Target, socket_path, with_scheme};
