//! ECDSA on the curve P-521, which the `ring` crate doesn't support. Go supports it, so some etcd users have such keys.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::ecdsa::{Signature, VerifyingKey};
use p521::pkcs8::DecodePrivateKey as _;
use ring::digest;
use rustls::crypto::ring::default_provider;
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    alg_id,
};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// One verifier for each hash. OpenSSL, for example, signs certificates with SHA-256 whatever the curve.
static VERIFIERS: [&dyn SignatureVerificationAlgorithm; 3] = [
    &Verifier { id: alg_id::ECDSA_SHA512, hash: &digest::SHA512 },
    &Verifier { id: alg_id::ECDSA_SHA384, hash: &digest::SHA384 },
    &Verifier { id: alg_id::ECDSA_SHA256, hash: &digest::SHA256 },
];

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let WebPkiSupportedAlgorithms { all, mapping } = default_provider().signature_verification_algorithms;
    // In TLS 1.2, a scheme fixes only the hash, not the curve. TLS 1.3 uses just the first verifier of each scheme.
    let extended = mapping.iter().map(|&(scheme, verifiers)| {
        let more = match scheme {
            SignatureScheme::ECDSA_NISTP384_SHA384 => &VERIFIERS[1..2],
            SignatureScheme::ECDSA_NISTP256_SHA256 => &VERIFIERS[2..],
            _ => &[],
        };
        (scheme, &*[verifiers, more].concat().leak())
    });
    WebPkiSupportedAlgorithms {
        all: [all, &VERIFIERS].concat().leak(),
        mapping: extended.chain([(SCHEME, &VERIFIERS[..1])]).collect::<Vec<_>>().leak(),
    }
});

/// Returns the crypto provider based on `ring`, extended with P-521 keys and signatures.
pub(crate) fn provider() -> CryptoProvider {
    CryptoProvider { signature_verification_algorithms: *ALGORITHMS, key_provider: &Keys, ..default_provider() }
}

#[derive(Debug)]
struct Verifier {
    id: AlgorithmIdentifier,
    hash: &'static digest::Algorithm,
}

impl SignatureVerificationAlgorithm for Verifier {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(public_key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        key.verify_prehash(digest::digest(self.hash, message).as_ref(), &signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

/// Loads P-521 keys, and delegates all other keys to `ring`.
#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        default_provider().key_provider.load_private_key(der.clone_key()).or_else(|error| {
            let secret = match &der {
                PrivateKeyDer::Sec1(_) => p521::SecretKey::from_sec1_der(der.secret_der()).ok(),
                _ => p521::SecretKey::from_pkcs8_der(der.secret_der()).ok(),
            };
            Ok(Arc::new(Key(secret.ok_or(error)?.into())) as Arc<dyn SigningKey>)
        })
    }
}

#[derive(Clone, Debug)]
struct Key(p521::ecdsa::SigningKey);

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SCHEME).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, self.0.verifying_key().to_sec1_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self.0.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
