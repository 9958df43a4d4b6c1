//! The binary layout of a stored object (format 1). Numbers are little-endian.
//!
//! ```text
//! offset  bytes  content
//!      0      4  "TWAR"
//!      4      1  format: 1
//!      5      8  size of the whole object
//!     13      8  size of the message before compression
//!     21      8  the key's ID, which is the start of its SHA-256; 0 if the object isn't encrypted
//!     29     32  random salt; 0 if the object isn't encrypted
//!     61      n  the protobuf message as one LZ4 block. If encrypted: with AES-256-GCM, and then the tag
//!   61+n     32  SHA-256 of everything before it
//! ```
//!
//! Each object is encrypted with its own key, derived with HKDF-SHA-256 from the salt, the supplied key and the
//! object's name. This means that the nonce can be 0 and that an encrypted object can't be read under another name. The
//! header is authenticated as associated data.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use bytes::{Buf as _, BufMut as _, Bytes};

use crate::Damage;

const MAGIC: &[u8] = b"TWAR";
const FORMAT: u8 = 1;
const HEAD_BYTES: usize = 61;
const DIGEST_BYTES: usize = 32;
/// LZ4 can't shrink anything by more than this factor.
const RATIO_MAX: u64 = 256;

/// An archive's encryption keys. The first encrypts new objects, and any of them can be used to decrypt. If there are
/// no keys, nothing is encrypted.
#[derive(Clone, Default)]
pub struct Keys(Vec<[u8; 32]>);

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys({})", self.0.len())
    }
}

impl Keys {
    /// Parses keys of 64 hexadecimal digits each, one per line.
    ///
    /// # Errors
    /// Fails if there are no keys or a key is malformed. The error message never includes a key.
    pub fn parse(text: &str) -> Result<Self, String> {
        let key = |word: &str| {
            let digits: Vec<u32> = word.chars().map(|digit| digit.to_digit(16)).collect::<Option<_>>()?;
            let bytes = digits.chunks(2).map(|pair| u8::try_from(pair[0] * 16 + pair.get(1)?).ok());
            bytes.collect::<Option<Vec<u8>>>()?.try_into().ok()
        };
        let keys = text.split_whitespace().map(key).collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty());
        keys.map(Self)
            .ok_or_else(|| "each line must have 64 hexadecimal digits, as `openssl rand -hex 32` prints".into())
    }

    /// Whether new objects are encrypted.
    #[must_use]
    pub fn encrypts(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the object that stores `message` under `name`.
    pub(crate) fn seal(&self, name: &str, message: &[u8]) -> Bytes {
        let key = self.0.first();
        let mut salt = [0; 32];
        let mut body = lz4_flex::block::compress(message);
        let size = HEAD_BYTES + body.len() + key.map_or(0, |_| AES_256_GCM.tag_len()) + DIGEST_BYTES;
        if key.is_some() {
            SystemRandom::new().fill(&mut salt).expect("the kernel has random numbers");
        }
        let mut object = Vec::with_capacity(size);
        object.put_slice(MAGIC);
        object.put_u8(FORMAT);
        for number in [size as u64, message.len() as u64, key.map_or(0, key_id)] {
            object.put_u64_le(number);
        }
        object.put_slice(&salt);
        if let Some(key) = key {
            let sealed = derive(key, &salt, name).seal_in_place_append_tag(nonce(), Aad::from(&object), &mut body);
            sealed.expect("an object is far below the cipher's limit of 64 GiB");
        }
        object.put_slice(&body);
        object.put_slice(&sha256(&object));
        object.into()
    }

    /// Verifies an object and returns its message.
    pub(crate) fn open(&self, name: &str, object: &[u8]) -> Result<Bytes, Damage> {
        let found = object.len() as u64;
        match object.split_at_checked(MAGIC.len()) {
            Some((magic, _)) if magic != MAGIC => return Err(Damage::Changed("it isn't an archive object")),
            Some((_, &[format, ..])) if format > FORMAT => return Err(Damage::Newer(format)),
            _ => {}
        }
        let mut head = object.get(5..).unwrap_or_default();
        let wanted = head.try_get_u64_le().unwrap_or(0).max((HEAD_BYTES + DIGEST_BYTES) as u64);
        if found < wanted {
            return Err(Damage::Cut { found, wanted });
        }
        let (covered, stored) = object.split_at(object.len() - DIGEST_BYTES);
        if sha256(covered) != stored {
            return Err(Damage::Changed("checksum mismatch"));
        }
        let size = head.get_u64_le();
        let id = head.get_u64_le();
        let salt = &head[..32];
        let (head, mut body) = covered.split_at(HEAD_BYTES);
        let mut decrypted;
        if id != 0 {
            let key = self.0.iter().find(|key| key_id(key) == id).ok_or(Damage::Locked)?;
            decrypted = body.to_vec();
            let opened = derive(key, salt, name).open_in_place(nonce(), Aad::from(head), &mut decrypted);
            body = opened.map_err(|_| Damage::Changed("it was renamed or altered after it was encrypted"))?;
        }
        let size = usize::try_from(size).ok().filter(|_| size <= found * RATIO_MAX);
        let message = size.and_then(|size| lz4_flex::block::decompress(body, size).ok());
        message.map(Bytes::from).ok_or(Damage::Changed("it can't be decompressed"))
    }
}

/// Returns the checksum at the end of an intact object.
pub(crate) fn digest_of(object: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&object[object.len() - DIGEST_BYTES..])
}

pub(crate) fn sha256(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, bytes).as_ref())
}

fn key_id(key: &[u8; 32]) -> u64 {
    sha256(key).get_u64_le().max(1)
}

fn derive(key: &[u8; 32], salt: &[u8], name: &str) -> LessSafeKey {
    let secret = Salt::new(HKDF_SHA256, salt).extract(key);
    let info = [name.as_bytes()];
    LessSafeKey::new(UnboundKey::from(secret.expand(&info, &AES_256_GCM).expect("HKDF yields 32 bytes")))
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}
