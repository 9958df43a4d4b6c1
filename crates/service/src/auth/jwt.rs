//! JSON web tokens. They are signed with a key that the operator provides, so other systems can issue them too.
//!
//! A token contains a user name and the auth revision at which it was issued. Once users or roles change, it is
//! rejected with "revision of auth store is old", and the client logs in again. etcd does the same.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, ParsedPublicKey, RsaKeyPair};
use aws_lc_rs::{digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde::{Deserialize, Serialize};
use tailwater_api::write::Caller;

use super::verified::VerifiedTokens;

/// How tokens are signed and checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JwtConfig {
    /// Either EdDSA, or one of RS, PS, ES and HS followed by 256, 384 or 512.
    pub sign_method: String,
    /// Contents of the public key file. With only this key, tokens can be verified but not issued.
    pub public_key: Option<Vec<u8>>,
    /// Contents of the private key file, or the shared secret for an HS method.
    pub private_key: Option<Vec<u8>>,
    /// Token lifetime in seconds. Default 300.
    pub ttl_seconds: u64,
}

/// The supported signing methods, which are the same as etcd's.
const SIGN_METHODS: &str = "RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 HS256 HS384 HS512 EdDSA";

/// Issues and verifies JSON web tokens.
pub(crate) struct JwtTokens {
    method: String,
    signer: Option<Signer>,
    verifier: Verifier,
    /// The tokens that `verifier` has accepted. Another key gets another `JwtTokens`, which knows none of them.
    verified: VerifiedTokens<Claimed>,
    ttl_seconds: u64,
}

enum Signer {
    Rsa(Box<RsaKeyPair>, &'static dyn signature::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
    Hmac(hmac::Key),
}

enum Verifier {
    Public(&'static dyn signature::VerificationAlgorithm, Vec<u8>),
    Hmac(hmac::Key),
}

#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// The claims of an issued token, in the order in which Go writes them.
#[derive(Serialize)]
struct Claims<'a> {
    exp: u64,
    revision: u64,
    username: &'a str,
}

/// The claims of a token, which may come from another issuer.
#[derive(Clone, Deserialize)]
pub(super) struct Claimed {
    exp: Option<f64>,
    nbf: Option<f64>,
    revision: f64,
    username: String,
}

impl JwtTokens {
    /// # Errors
    /// Fails if the signing method is unknown, or if the keys are missing, unreadable or mismatched.
    pub(super) fn new(config: &JwtConfig) -> Result<Self, String> {
        let method = config.sign_method.clone();
        let (signer, verifier) = match method.as_str() {
            "HS256" => shared_secret(hmac::HMAC_SHA256, config)?,
            "HS384" => shared_secret(hmac::HMAC_SHA384, config)?,
            "HS512" => shared_secret(hmac::HMAC_SHA512, config)?,
            "RS256" => rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256, config)?,
            "RS384" => rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384, config)?,
            "RS512" => rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512, config)?,
            "PS256" => rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256, config)?,
            "PS384" => rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384, config)?,
            "PS512" => rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512, config)?,
            "ES256" => {
                let signing = &signature::ECDSA_P256_SHA256_FIXED_SIGNING;
                ecdsa(signing, &signature::ECDSA_P256_SHA256_FIXED, config)?
            }
            "ES384" => {
                let signing = &signature::ECDSA_P384_SHA384_FIXED_SIGNING;
                ecdsa(signing, &signature::ECDSA_P384_SHA384_FIXED, config)?
            }
            "ES512" => ecdsa_p521(config)?,
            "EdDSA" => ed25519(config)?,
            _ => return Err(format!("sign-method {method:?} is not one of {SIGN_METHODS}")),
        };
        if let Verifier::Public(algorithm, key) = &verifier {
            ParsedPublicKey::new(*algorithm, key).map_err(|_| format!("the pub-key is not a key for {method}"))?;
        }
        Ok(Self { method, signer, verifier, verified: VerifiedTokens::new(), ttl_seconds: config.ttl_seconds })
    }

    /// Issues a token for a user. Returns `None` if there is no signing key.
    pub(super) fn assign(&self, user: &str, revision: u64, now_seconds: u64) -> Option<String> {
        let signer = self.signer.as_ref()?;
        let claims = Claims { exp: now_seconds.saturating_add(self.ttl_seconds), revision, username: user };
        let claims = serde_json::to_vec(&claims).expect("numbers and a text are JSON");
        let head = format!(r#"{{"alg":"{}","typ":"JWT"}}"#, self.method);
        let signed = format!("{}.{}", BASE64.encode(head), BASE64.encode(claims));
        let signature = signer.sign(signed.as_bytes())?;
        Some(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Returns the token's user if the token is currently valid. Only the check of the signature is remembered.
    pub(super) fn caller(&self, token: &str, now_seconds: u64) -> Option<Caller> {
        if let Some(caller) = self.verified.find(token, |claimed| claimed.caller(now_seconds)) {
            return caller;
        }
        let claimed = self.verify(token)?;
        let caller = claimed.caller(now_seconds)?;
        self.verified.insert(token, claimed, |claimed| claimed.is_current(now_seconds));
        Some(caller)
    }

    /// Returns the token's claims if its signature is true.
    fn verify(&self, token: &str) -> Option<Claimed> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (head, _) = signed.split_once('.')?;
        let header: Header = serde_json::from_slice(&BASE64.decode(head).ok()?).ok()?;
        // Always verify with the configured method. Never let the token choose it.
        if header.alg != self.method || !self.verifier.holds(signed.as_bytes(), &BASE64.decode(signature).ok()?) {
            return None;
        }
        Claimed::read(token)
    }

    /// Identifies the method and the key that verifies tokens.
    pub(super) fn key_id(&self) -> u64 {
        let mut id = digest::Context::new(&digest::SHA256);
        id.update(self.method.as_bytes());
        match &self.verifier {
            Verifier::Public(_, key) => id.update(key),
            // Like any token, this is the signature of a known text, so it makes the secret no easier to guess.
            Verifier::Hmac(key) => id.update(hmac::sign(key, b"key id").as_ref()),
        }
        u64::from_be_bytes(*id.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

impl Claimed {
    /// Reads a token's claims without verifying them.
    pub(super) fn read(token: &str) -> Option<Self> {
        let (signed, _) = token.rsplit_once('.')?;
        let (_, claims) = signed.split_once('.')?;
        serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()
    }

    pub(super) fn is_current(&self, now_seconds: u64) -> bool {
        #[expect(clippy::cast_precision_loss, reason = "seconds since 1970 are far below 2^53")]
        let now = now_seconds as f64;
        self.exp.is_none_or(|exp| now < exp) && self.nbf.is_none_or(|nbf| now >= nbf)
    }

    /// Returns the user, unless the token has expired or isn't valid yet.
    fn caller(&self, now_seconds: u64) -> Option<Caller> {
        self.is_current(now_seconds).then(|| self.user())
    }

    /// Returns the time until the token expires, which is always at a whole second.
    pub(super) fn lasts_ms(&self, now_ms: u64) -> u64 {
        let end_seconds = self.exp.map_or(u64::MAX, |exp| whole(exp.ceil()));
        end_seconds.saturating_mul(1000).saturating_sub(now_ms)
    }

    /// Returns the user, whatever the time.
    pub(super) fn user(&self) -> Caller {
        Caller { user: self.username.clone(), auth_revision: whole(self.revision), is_restoring: false }
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates, as a claim may be anything")]
fn whole(claim: f64) -> u64 {
    claim as u64
}

impl Signer {
    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature).ok()?;
                Some(signature)
            }
            Self::Ecdsa(pair) => Some(pair.sign(&random, message).ok()?.as_ref().to_vec()),
            Self::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
            Self::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
        }
    }
}

impl Verifier {
    fn holds(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Public(algorithm, key) => {
                signature::UnparsedPublicKey::new(*algorithm, key).verify(message, signature).is_ok()
            }
            Self::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
        }
    }
}

type Keys = Result<(Option<Signer>, Verifier), String>;

fn shared_secret(algorithm: hmac::Algorithm, config: &JwtConfig) -> Keys {
    let secret = config.private_key.as_ref().filter(|secret| !secret.is_empty()).ok_or("a priv-key is needed")?;
    let key = hmac::Key::new(algorithm, secret);
    Ok((Some(Signer::Hmac(key.clone())), Verifier::Hmac(key)))
}

fn rsa(
    encoding: &'static dyn signature::RsaEncoding,
    verifying: &'static signature::RsaParameters,
    config: &JwtConfig,
) -> Keys {
    let pair = private_key(config)?
        .map(|der| RsaKeyPair::from_der(&der).map_err(|_| "the priv-key is not an RSA key of 2048 to 8192 bits"));
    let pair: Option<RsaKeyPair> = pair.transpose()?;
    let public = one_public_key(pair.as_ref().map(|pair| pair.public_key().as_ref().to_vec()), config)?;
    Ok((pair.map(|pair| Signer::Rsa(Box::new(pair), encoding)), Verifier::Public(verifying, public)))
}

fn ecdsa(
    signing: &'static signature::EcdsaSigningAlgorithm,
    verifying: &'static signature::EcdsaVerificationAlgorithm,
    config: &JwtConfig,
) -> Keys {
    let pair = private_key(config)?.map(|der| {
        EcdsaKeyPair::from_pkcs8(signing, &der).map_err(|_| "the priv-key doesn't match the signing method's curve")
    });
    let pair: Option<EcdsaKeyPair> = pair.transpose()?;
    let public = one_public_key(pair.as_ref().map(|pair| pair.public_key().as_ref().to_vec()), config)?;
    Ok((pair.map(Signer::Ecdsa), Verifier::Public(verifying, public)))
}

fn ecdsa_p521(config: &JwtConfig) -> Keys {
    let (signing, verifying) = (&signature::ECDSA_P521_SHA512_FIXED_SIGNING, &signature::ECDSA_P521_SHA512_FIXED);
    let pair = private_key(config)?
        .map(|der| EcdsaKeyPair::from_pkcs8(signing, &der).map_err(|_| "the priv-key is not a P-521 key"));
    let pair: Option<EcdsaKeyPair> = pair.transpose()?;
    let public = one_public_key(pair.as_ref().map(|pair| pair.public_key().as_ref().to_vec()), config)?;
    Ok((pair.map(Signer::Ecdsa), Verifier::Public(verifying, public)))
}

fn ed25519(config: &JwtConfig) -> Keys {
    let pair = private_key(config)?
        .map(|der| Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).map_err(|_| "the priv-key is not an Ed25519 key"));
    let pair: Option<Ed25519KeyPair> = pair.transpose()?;
    let public = one_public_key(pair.as_ref().map(|pair| pair.public_key().as_ref().to_vec()), config)?;
    Ok((pair.map(Signer::Ed25519), Verifier::Public(&signature::ED25519, public)))
}

fn private_key(config: &JwtConfig) -> Result<Option<Vec<u8>>, String> {
    let Some(file) = &config.private_key else { return Ok(None) };
    let key = tailwater_tls::private_key(file).map_err(|reason| format!("the priv-key {reason}"))?;
    Ok(Some(key.secret_der().to_vec()))
}

/// Returns the verification key: `own`, which is derived from the private key, or else the configured public key. If
/// both exist, they must match.
fn one_public_key(own: Option<Vec<u8>>, config: &JwtConfig) -> Result<Vec<u8>, String> {
    let given = config.public_key.as_deref().map(tailwater_tls::public_key).transpose();
    let given = given.map_err(|reason| format!("the pub-key {reason}"))?;
    match (own, given) {
        (Some(own), Some(given)) if own != given => Err("public and private keys don't match".into()),
        (Some(key), _) | (None, Some(key)) => Ok(key),
        (None, None) => Err("missing key data".into()),
    }
}

#[cfg(test)]
mod tests;
