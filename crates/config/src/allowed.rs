//! What `--allow-unsafe` can allow, and how a refusal names it.

use std::fmt;

use clap::ValueEnum;

/// Something that a node refuses unless `--allow-unsafe` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Unsafe {
    /// Serve other machines without the client certificates that the members, or the mirrored etcd, ask for
    OpenClients,
    /// Let fanouts and gateways on other machines use the peer URLs without a certificate that is only for nodes
    OpenPeers,
    /// Begin an archive in a bucket without --archive-key-file
    PlainArchive,
    /// With --restore-from-archive, take over the archive of a cluster that had other peer URLs
    OtherArchive,
    /// With --restore-from-archive, go on from an older point if the archive lacks later writes
    IncompleteArchive,
    /// As a fanout, drop all keys to follow a new empty cluster. As a member, create one if --restore-from-archive finds nothing, or if its systemd unit has lost its data
    EmptyCluster,
    /// Go on with the data that the member has, although it seems meant to be deleted or replaced
    OldData,
}

impl Unsafe {
    /// Returns the text of a refusal. `safe_way` says what is wrong and how to mend it, and has no final period.
    pub fn refusal(self, safe_way: impl fmt::Display) -> String {
        let risk = match self {
            Self::OpenClients => "If everyone who can connect may be a client",
            Self::OpenPeers => "If everyone who can connect may read and change all keys",
            Self::PlainArchive => "If everyone who can read the bucket may read all values",
            Self::OtherArchive => "If that cluster is lost, and this one replaces it",
            Self::IncompleteArchive => "To go on from that point, and lose what came later",
            Self::EmptyCluster => "If the cluster is meant to start empty",
            Self::OldData => "To go on with the data that it has",
        };
        format!("{safe_way}. {risk}, set --allow-unsafe={self}")
    }
}

impl fmt::Display for Unsafe {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}
