//! Passes the user name from a client's certificate on to a replica, which only sees the forwarding node's certificate.
//!
//! Clients and nodes may share a CA, so the forwarding node's certificate proves nothing. Between cells, the routing
//! header proves that a node set the name. Within a cell, the node signs the name with the replica's
//! [`ForwardingSecret`]. [`PROXIED`] keeps the replica from taking the node's own certificate for the user's.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use tailwater_model::ForwardingSecret;

use crate::headers;
use crate::identity::{PROXIED, PeerIdentity};
use crate::routing_header::ROUTING_HEADER;

/// The common name of the client's certificate, in base64.
pub const CLIENT: HeaderName = HeaderName::from_static("tailwater-cell-client");
/// The HMAC of [`CLIENT`], in base64.
pub const SIGNATURE: HeaderName = HeaderName::from_static("tailwater-client-signature");

/// Signs and verifies names for one replica.
pub struct NameKey {
    /// The secret that the key is made from.
    pub secret: ForwardingSecret,
    key: hmac::Key,
    /// Sent as the value of [`PROXIED`], to prove that a node has sent the call. It doesn't identify a user.
    pub proof: HeaderValue,
}

impl NameKey {
    /// Derives the key. Returns `None` if the secret is empty.
    pub fn new(secret: &ForwardingSecret) -> Option<Self> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret.0);
        // The proof can't be reused as a name's signature: its input contains a space, and base64-encoded names never
        // do.
        let proof = HeaderValue::try_from(BASE64.encode(&hmac::sign(&key, b"a node").as_ref()[..12])).ok()?;
        (!secret.0.is_empty()).then(|| Self { secret: secret.clone(), key, proof })
    }

    pub(crate) fn is_from_node(&self, headers: &HeaderMap) -> bool {
        headers::find(headers, &PROXIED).is_some_and(|shown| self.is_proof(shown))
    }

    pub(crate) fn is_proof(&self, shown: &HeaderValue) -> bool {
        // Comparing the values as single integers takes constant time.
        let number = |value: &HeaderValue| value.as_bytes().try_into().ok().map(u128::from_ne_bytes);
        number(shown).is_some_and(|shown| Some(shown) == number(&self.proof))
    }

    /// Signs the name that [`name_client`] added to the headers.
    pub fn sign(&self, headers: &mut HeaderMap) {
        if needs_signature(headers) {
            let signature = BASE64.encode(hmac::sign(&self.key, headers[CLIENT].as_bytes()));
            headers.insert(SIGNATURE, HeaderValue::try_from(signature).expect("base64 is a header's value"));
        }
    }

    pub(crate) fn has_signed(&self, headers: &HeaderMap) -> bool {
        let signature = headers.get(SIGNATURE).and_then(|text| BASE64.decode(text).ok());
        let both = headers.get(CLIENT).zip(signature);
        both.is_some_and(|(name, signature)| hmac::verify(&self.key, name.as_bytes(), &signature).is_ok())
    }
}

/// Whether a call carries a client name, but no routing header to prove that a node set it.
fn needs_signature(headers: &HeaderMap) -> bool {
    headers::has(headers, &CLIENT) && !headers::has(headers, &ROUTING_HEADER)
}

/// Writes the common name of the client's certificate into a call's headers, replacing any value supplied by the
/// client. Every call must go through this before it is forwarded.
pub fn name_client(headers: &mut HeaderMap, common_name: Option<&str>) {
    headers::take(headers, &SIGNATURE);
    match common_name.map(|name| HeaderValue::try_from(BASE64.encode(name))) {
        Some(Ok(name)) => headers.insert(CLIENT, name),
        _ => headers::take(headers, &CLIENT),
    };
}

/// Makes a call look as if it came from the client named in its headers. The caller must have verified that a node set
/// the name.
pub(crate) fn believe_name(head: &mut Parts) {
    let name = headers::find(&head.headers, &CLIENT).and_then(|name| String::from_utf8(BASE64.decode(name).ok()?).ok());
    if let Some(name) = name {
        head.extensions.insert(PeerIdentity { common_name: Some(name.into()) });
        head.headers.remove(PROXIED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_holds_for_one_name_at_one_replica() {
        let key = |secret: &'static str| NameKey::new(&ForwardingSecret(secret.into()));
        assert!(key("").is_none());
        let (one, other, mut headers) = (key("one").expect("a key"), key("other").expect("a key"), HeaderMap::new());
        name_client(&mut headers, Some("alice"));
        assert!(!one.has_signed(&headers));
        one.sign(&mut headers);
        assert!(one.has_signed(&headers) && !other.has_signed(&headers));
        headers.insert(CLIENT, HeaderValue::from_static("cm9vdA"));
        assert!(!one.has_signed(&headers));
        name_client(&mut headers, None);
        one.sign(&mut headers);
        assert!(headers.is_empty());
    }
}
