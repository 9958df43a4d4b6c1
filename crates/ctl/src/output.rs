//! Formats responses for output, with one module per format.

mod fields;
mod json;
mod protobuf;
mod rows;
mod simple;
mod sink;
mod table;

use std::io::{self, Write};

use prost::Message;
use tailwater_client::api as pb;

use self::sink::Sink;
use crate::failure::{self, Failure};

/// The output formats that `--write-out` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

impl Format {
    pub(crate) fn of(name: &str) -> Option<Self> {
        Some(match name {
            "simple" => Self::Simple,
            "fields" => Self::Fields,
            "json" => Self::Json,
            "protobuf" => Self::Protobuf,
            "table" => Self::Table,
            _ => return None,
        })
    }
}

/// Prints responses in the selected format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Printer {
    pub(crate) format: Format,
    pub(crate) is_hex: bool,
    /// Prints values without their keys. Applies only to the simple format.
    pub(crate) is_value_only: bool,
}

/// The result of a command, before it is formatted.
#[derive(Debug)]
pub(crate) enum Answer {
    Get(pb::RangeResponse),
    Put(pb::PutResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Watch(pb::WatchResponse),
    LeaseGranted(pb::LeaseGrantResponse),
    LeaseKeptAlive(pb::LeaseKeepAliveResponse),
    LeaseTimeToLive {
        answer: pb::LeaseTimeToLiveResponse,
        has_keys: bool,
    },
    Leases(pb::LeaseLeasesResponse),
    Members(pb::MemberListResponse),
    Health(Vec<Health>),
    /// Each endpoint with its status response.
    Status(Vec<(String, pb::StatusResponse)>),
    Hashes(Vec<(String, pb::HashKvResponse)>),
    Alarms(pb::AlarmResponse),
    Role {
        name: String,
        answer: pb::AuthRoleGetResponse,
    },
    Roles(pb::AuthRoleListResponse),
    /// Any other response. The `simple` format prints it as a short, preformatted message.
    Other(Other),
}

/// The result of an endpoint's health check.
#[derive(Debug)]
pub(crate) struct Health {
    pub(crate) endpoint: String,
    pub(crate) is_healthy: bool,
    pub(crate) took: String,
    /// The error message; empty if the endpoint is healthy.
    pub(crate) error: String,
}

/// A response that mainly confirms an operation.
#[derive(Debug)]
pub(crate) struct Other {
    text: String,
    message: Encoded,
    /// The header to print in the `fields` format, or `None` if that format doesn't support this response.
    header: Option<pb::ResponseHeader>,
}

/// An encoded message and its type name in etcd's protobuf package.
#[derive(Debug)]
struct Encoded {
    name: &'static str,
    bytes: Vec<u8>,
}

impl Encoded {
    fn new(name: &'static str, message: &impl Message) -> Self {
        Self { name, bytes: message.encode_to_vec() }
    }
}

impl Answer {
    /// Wraps a response for which the `fields` format prints only the header.
    pub(crate) fn done(
        text: String,
        name: &'static str,
        message: &impl Message,
        header: Option<&pb::ResponseHeader>,
    ) -> Self {
        Self::Other(Other {
            text,
            message: Encoded::new(name, message),
            header: Some(header.copied().unwrap_or_default()),
        })
    }

    /// Wraps a response that the `fields` format doesn't support.
    pub(crate) fn fact(text: String, name: &'static str, message: &impl Message) -> Self {
        Self::Other(Other { text, message: Encoded::new(name, message), header: None })
    }

    /// Returns the original protobuf message. Returns `None` if the result consists of several messages, or if etcdctl
    /// prints it with different field names.
    fn message(&self) -> Option<Encoded> {
        Some(match self {
            Self::Get(answer) => Encoded::new("RangeResponse", answer),
            Self::Put(answer) => Encoded::new("PutResponse", answer),
            Self::Delete(answer) => Encoded::new("DeleteRangeResponse", answer),
            Self::Txn(answer) => Encoded::new("TxnResponse", answer),
            Self::Members(answer) => Encoded::new("MemberListResponse", answer),
            Self::Alarms(answer) => Encoded::new("AlarmResponse", answer),
            Self::Role { answer, .. } => Encoded::new("AuthRoleGetResponse", answer),
            Self::Roles(answer) => Encoded::new("AuthRoleListResponse", answer),
            Self::Other(Other { message: Encoded { name, bytes }, .. }) => Encoded { name, bytes: bytes.clone() },
            _ => return None,
        })
    }
}

impl Printer {
    /// Writes a response to standard output.
    ///
    /// # Errors
    /// Fails if the format doesn't support this kind of response, or the output can't be written.
    pub(crate) fn print(&self, answer: &Answer) -> Result<(), Failure> {
        self.write(answer, &mut io::stdout().lock())
    }

    fn write(&self, answer: &Answer, output: &mut dyn Write) -> Result<(), Failure> {
        let unsupported =
            |format| Failure::new(failure::BAD_FEATURE, format!("{format} not supported as output format"));
        let mut out = Sink::new(output);
        match self.format {
            Format::Simple => simple::write(self, answer, &mut out),
            Format::Fields => fields::write(self.is_hex, answer, &mut out).ok_or_else(|| unsupported("fields"))?,
            Format::Json => json::write(self.is_hex, answer, &mut out),
            Format::Protobuf => out.put(protobuf::bytes(answer).ok_or_else(|| unsupported("protobuf"))?),
            Format::Table => out.put(table::text(answer).ok_or_else(|| unsupported("table"))?),
        }
        Ok(out.finish()?)
    }
}

#[cfg(test)]
mod tests;
