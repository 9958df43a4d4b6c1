//! Reports rejected connections with the messages that etcd operators search for.

use std::error::Error as _;
use std::fmt;
use std::io;
use std::net::SocketAddr;

use rustls::{AlertDescription, Error, InvalidMessage, PeerIncompatible};

use crate::PeerCertificate;
use crate::x509::quoted;

/// Prefix of the message for an alert from the other side.
pub(crate) const REMOTE_ERROR: &str = "remote error: tls";

/// A rejected connection.
#[derive(Debug)]
pub struct Rejected {
    remote: SocketAddr,
    refusal: Box<Refusal>,
}

/// Why a handshake was aborted.
#[derive(Debug)]
pub(crate) struct Refusal {
    /// The server name (SNI) that the client requested; empty if it sent none.
    pub(crate) server_name: String,
    /// The client's certificate, if it was verified.
    pub(crate) peer: Option<PeerCertificate>,
    pub(crate) cause: Cause,
}

#[derive(Debug)]
pub(crate) enum Cause {
    /// The first bytes received were not the start of a TLS handshake.
    Hello(io::Error),
    /// The handshake failed.
    Io(io::Error),
    /// The given certificate from the chain is on the revocation list.
    Revoked(PeerCertificate),
    /// The certificate has none of these names, which the members allow.
    Name(Vec<String>),
    /// The certificate is not valid for the source address. Holds the error message.
    Address(String),
    /// The handshake timed out.
    Slow,
}

impl Refusal {
    /// Creates a refusal without a server name or certificate.
    pub(crate) fn early(cause: Cause) -> Box<Self> {
        Box::new(Self { server_name: String::new(), peer: None, cause })
    }
}

impl Rejected {
    pub(crate) fn new(remote: SocketAddr, refusal: Box<Refusal>) -> Self {
        Self { remote, refusal }
    }

    /// Logs etcd's message for a rejected client.
    pub fn log_client(&self) {
        self.log("rejected connection on client endpoint");
    }

    /// Logs etcd's message for a rejected peer.
    pub fn log_peer(&self) {
        self.log("rejected connection on peer endpoint");
    }

    fn log(&self, message: &'static str) {
        let Refusal { server_name, peer, .. } = self.refusal.as_ref();
        let remote_addr = self.remote.to_string();
        let error = self.to_string();
        match peer {
            _ if self.is_probe() => tracing::debug!(remote_addr, error, "{message}"),
            Some(peer) => tracing::warn!(
                remote_addr,
                server_name,
                ip_addresses = ?addresses(peer),
                dns_names = ?peer.dns_names,
                error,
                "{message}"
            ),
            None => tracing::warn!(remote_addr, server_name, error, "{message}"),
        }
    }

    /// Whether the other side disconnected before sending anything, as a load balancer's port check does.
    fn is_probe(&self) -> bool {
        matches!(&self.refusal.cause, Cause::Hello(error) if library_error(error).is_none())
    }
}

fn addresses(peer: &PeerCertificate) -> Vec<String> {
    peer.ip_addresses.iter().map(ToString::to_string).collect()
}

/// Formats only the reason.
impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = quoted(self.refusal.peer.as_ref().map_or("", |peer| &peer.common_name));
        match &self.refusal.cause {
            Cause::Hello(error) => match library_error(error) {
                Some(Error::InvalidMessage(_)) => f.write_str("tls: first record does not look like a TLS handshake"),
                _ => io_words(error, f),
            },
            Cause::Io(error) => io_words(error, f),
            Cause::Revoked(revoked) => {
                f.write_str("transport: certificate serial ")?;
                revoked.serial.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
                if self.refusal.peer.as_ref().is_none_or(|peer| peer.serial == revoked.serial) {
                    return write!(f, " revoked; {subject} needs a new certificate");
                }
                let issuer = quoted(&revoked.common_name);
                write!(f, " revoked; it is the authority {issuer}, so {subject} needs a certificate from another one")
            }
            Cause::Name(allowed) => write!(
                f,
                "{subject} has none of the names that the members allow ({}); allow its name there, or use another \
                 certificate",
                allowed.join(", ")
            ),
            Cause::Address(reason) => write!(
                f,
                "{reason}; add that address to the certificate {subject}, or set --peer-skip-client-san-verification"
            ),
            Cause::Slow => f.write_str("tls: handshake timeout"),
        }
    }
}

fn library_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Replaces a rustls error with the equivalent Go message.
pub(crate) fn in_words(error: io::Error) -> io::Error {
    library_error(&error).map(|inner| io::Error::new(error.kind(), words(inner))).unwrap_or(error)
}

fn io_words(error: &io::Error, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match library_error(error) {
        Some(error) => f.write_str(&words(error)),
        None if error.kind() == io::ErrorKind::UnexpectedEof => f.write_str("EOF"),
        None => match error.source() {
            Some(source) => write!(f, "{error}: {source}"),
            None => write!(f, "{error}"),
        },
    }
}

/// Translates a rustls error to Go's message.
fn words(error: &Error) -> String {
    match error {
        // A Go client also sends no certificate if its certificate is from a CA that we don't trust.
        Error::NoCertificatesPresented => {
            "tls: client didn't provide a certificate; it needs one from an authority in the trusted CA file".into()
        }
        Error::AlertReceived(alert) => format!("{REMOTE_ERROR}: {}", alert_words(*alert)),
        Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon | PeerIncompatible::NoKxGroupsInCommon) => {
            "tls: no cipher suite supported by both client and server".into()
        }
        Error::PeerIncompatible(
            // Every TLS 1.2 client sends this extension, so a client without it must be using an older version.
            PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::Tls13RequiredForQuic
            | PeerIncompatible::SupportedVersionsExtensionRequired,
        ) => "tls: client offered only unsupported versions".into(),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake; check whether the URL should begin with http:".into()
        }
        Error::DecryptError => "local error: tls: bad record MAC".into(),
        error => format!("tls: {}", spelled_out(&error.to_string())),
    }
}

/// Returns Go's text for an alert, plus a suggested fix if the alert concerns our certificate.
fn alert_words(alert: AlertDescription) -> String {
    const ASK: &str = "the other side rejected our certificate; see its log for the reason";
    let (words, remedy) = match alert {
        AlertDescription::BadCertificate => ("bad certificate", ASK),
        AlertDescription::UnknownCA => ("unknown certificate authority", ASK),
        AlertDescription::CertificateRevoked => ("revoked certificate", ASK),
        AlertDescription::CertificateUnknown => ("unknown certificate", ASK),
        AlertDescription::UnsupportedCertificate => ("unsupported certificate", ASK),
        AlertDescription::AccessDenied => ("access denied", ASK),
        AlertDescription::CertificateExpired => {
            ("expired certificate", "check the dates of our certificate and its authorities")
        }
        AlertDescription::CertificateRequired => ("certificate required", "connect with a certificate and its key"),
        AlertDescription::ProtocolVersion => return "protocol version not supported".into(),
        AlertDescription::DecryptError => return "error decrypting message".into(),
        AlertDescription::UnrecognisedName => return "unrecognized name".into(),
        AlertDescription::BadRecordMac => return "bad record MAC".into(),
        alert => return spelled_out(&format!("{alert:?}")),
    };
    format!("{words}; {remedy}")
}

/// Converts the Rust type names that rustls prints for rare errors into plain words.
fn spelled_out(text: &str) -> String {
    let mut words = String::new();
    let mut before = ' ';
    for character in text.replace('(', ": ").replace(')', "").chars() {
        if character.is_ascii_uppercase() && (before.is_ascii_lowercase() || before.is_ascii_digit()) {
            words.push(' ');
        }
        words.push(character.to_ascii_lowercase());
        before = character;
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(cause: Cause) -> String {
        Rejected::new(([127, 0, 0, 1], 1).into(), Refusal::early(cause)).to_string()
    }

    #[test]
    fn rejection_messages_match_go() {
        let of = |error: Error| text(Cause::Io(io::Error::new(io::ErrorKind::InvalidData, error)));
        assert!(of(Error::NoCertificatesPresented).starts_with("tls: client didn't provide a certificate; "));
        let alert = |alert| of(Error::AlertReceived(alert));
        assert!(alert(AlertDescription::BadCertificate).starts_with("remote error: tls: bad certificate; "));
        assert_eq!(alert(AlertDescription::HandshakeFailure), "remote error: tls: handshake failure");
        assert_eq!(
            of(PeerIncompatible::NoSignatureSchemesInCommon.into()),
            "tls: peer is incompatible: no signature schemes in common"
        );
        assert_eq!(text(Cause::Io(io::ErrorKind::UnexpectedEof.into())), "EOF");
        let revoked = PeerCertificate { serial: vec![0x0b, 0xff], ..Default::default() };
        assert!(text(Cause::Revoked(revoked)).starts_with("transport: certificate serial 0bff revoked; "));
    }

    #[test]
    fn a_revoked_intermediate_is_named() {
        let named = |name: &str, serial| PeerCertificate {
            common_name: name.into(),
            serial: vec![serial],
            ..Default::default()
        };
        let cause = Cause::Revoked(named("issuing", 2));
        let refusal = Refusal { server_name: String::new(), peer: Some(named("alice", 1)), cause };
        assert_eq!(
            Rejected::new(([127, 0, 0, 1], 1).into(), refusal.into()).to_string(),
            "transport: certificate serial 02 revoked; it is the authority \"issuing\", so \"alice\" needs a \
             certificate from another one"
        );
    }
}
