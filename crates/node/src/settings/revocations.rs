//! A node's own revocation lists, each with the ID under which a member publishes it.

use std::sync::Arc;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tailwater_config::explain;
use tailwater_tls::{RevocationFile, Serials, TlsConfig};

/// A revocation list and its ID, which is 0 only if the list is empty.
pub(super) type List = (u64, Arc<Serials>);

/// The list in `--client-crl-file` or `--peer-crl-file`.
pub(super) struct OwnList {
    file: RevocationFile,
    last: Mutex<List>,
}

impl OwnList {
    /// # Errors
    /// Fails if the file can't be used.
    pub(super) fn new(side: &TlsConfig, is_peer: bool) -> anyhow::Result<Self> {
        let file = RevocationFile::new(side.crl_file.clone()).map_err(|error| explain(&error, side, is_peer))?;
        Ok(Self { file, last: Mutex::default() })
    }

    /// Reads the file again if it has changed.
    pub(super) fn current(&self) -> List {
        let (mut last, serials) = (self.last.lock(), self.file.current());
        if !Arc::ptr_eq(&last.1, &serials) {
            *last = (id_of(&serials), serials);
        }
        last.clone()
    }
}

fn id_of(serials: &Serials) -> u64 {
    if serials.is_empty() {
        return 0;
    }
    let with = |hash: Sha256, serial: &Vec<u8>| hash.chain_update(serial.len().to_be_bytes()).chain_update(serial);
    let digest = serials.iter().fold(Sha256::new(), with).finalize();
    u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes")).max(1)
}
