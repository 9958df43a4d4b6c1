//! Computes a SHA-256 on another thread. Hashing a large store takes as long as reading and writing it.

use std::fmt;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use aws_lc_rs::digest::{Context, SHA256};

const CHUNK_BYTES: usize = 64 << 10;
/// The number of chunks that may wait for the thread. They keep it busy while the caller waits for the disk.
const CHUNKS_MAX: usize = 256;

/// A running SHA-256. Input of less than one chunk needs no thread.
pub struct Sha256 {
    chunk: Vec<u8>,
    hasher: Hasher,
}

enum Hasher {
    Local(Box<Context>),
    Thread(SyncSender<Vec<u8>>, JoinHandle<Box<Context>>),
}

impl Default for Sha256 {
    fn default() -> Self {
        Self { chunk: Vec::new(), hasher: Hasher::Local(Box::new(Context::new(&SHA256))) }
    }
}

impl Sha256 {
    /// Adds bytes. Waits while the thread is far behind.
    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        let mut bytes = bytes.as_ref();
        while let Some((first, rest)) = bytes.split_at_checked(CHUNK_BYTES - self.chunk.len()) {
            self.chunk.extend_from_slice(first);
            self.hasher.add(std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES)));
            bytes = rest;
        }
        self.chunk.extend_from_slice(bytes);
    }

    /// Returns the digest of all bytes.
    #[must_use]
    pub fn finish(self) -> [u8; 32] {
        let mut context = match self.hasher {
            Hasher::Local(context) => context,
            Hasher::Thread(chunks, thread) => {
                drop(chunks);
                thread.join().expect("hashing doesn't panic")
            }
        };
        context.update(&self.chunk);
        context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

impl Hasher {
    fn add(&mut self, chunk: Vec<u8>) {
        if let Self::Local(context) = self
            && let Some(thread) = Self::start(context.clone())
        {
            *self = thread;
        }
        match self {
            Self::Local(context) => context.update(&chunk),
            Self::Thread(chunks, _) => chunks.send(chunk).expect("the thread runs until the channel is closed"),
        }
    }

    /// Returns `None` if no thread can be started.
    fn start(mut context: Box<Context>) -> Option<Self> {
        let (chunks, received) = sync_channel::<Vec<u8>>(CHUNKS_MAX);
        let thread = std::thread::Builder::new().name("sha256".into()).spawn(move || {
            for chunk in received {
                context.update(&chunk);
            }
            context
        });
        Some(Self::Thread(chunks, thread.ok()?))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Sha256").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest as _;

    use super::*;

    #[test]
    fn the_digest_does_not_depend_on_how_the_bytes_are_split() {
        let bytes: Vec<u8> = (0..=250).cycle().take(3 * CHUNK_BYTES + 1).collect();
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, bytes.len()] {
            for piece in [7, CHUNK_BYTES, usize::MAX] {
                let mut digest = Sha256::default();
                for piece in bytes[..length].chunks(piece) {
                    digest.update(piece);
                }
                assert_eq!(digest.finish()[..], sha2::Sha256::digest(&bytes[..length])[..], "{length} by {piece}");
            }
        }
    }
}
