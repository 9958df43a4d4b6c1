use super::*;

macro_rules! key {
    ($name:literal) => {
        Some(include_bytes!(concat!("../../../testdata/jwt/", $name)).to_vec())
    };
}

const NOW: u64 = 1_800_000_000;

fn config(sign_method: &str, private_key: Option<Vec<u8>>, public_key: Option<Vec<u8>>) -> JwtConfig {
    JwtConfig { sign_method: sign_method.into(), private_key, public_key, ttl_seconds: 300 }
}

fn tokens(sign_method: &str, private_key: Option<Vec<u8>>, public_key: Option<Vec<u8>>) -> JwtTokens {
    JwtTokens::new(&config(sign_method, private_key, public_key)).expect("usable keys")
}

fn relabelled(file: Option<Vec<u8>>, removed: &str) -> Option<Vec<u8>> {
    Some(String::from_utf8_lossy(&file?).replace(removed, "").into())
}

fn caller(user: &str, auth_revision: u64) -> Option<Caller> {
    Some(Caller { user: user.into(), auth_revision, is_restoring: false })
}

#[test]
fn tokens_of_each_method_verify_with_the_public_key() {
    let rsa =
        ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"].map(|method| (method, key!("rsa.pem"), key!("rsa.pub")));
    let others = [
        ("RS256", key!("rsa-pkcs1.pem"), key!("rsa-pkcs1.pub")),
        ("ES256", key!("p256.pem"), key!("p256.pub")),
        ("ES256", key!("p256-sec1.pem"), key!("p256.pub")),
        ("ES256", key!("p256-no-public.pem"), key!("p256.pub")),
        ("ES512", key!("p521-no-public.pem"), key!("p521.pub")),
        ("RS256", relabelled(key!("rsa-pkcs1.pem"), "RSA "), relabelled(key!("rsa-pkcs1.pub"), "RSA ")),
        ("ES256", relabelled(key!("p256-sec1.pem"), "EC "), key!("p256.pub")),
        ("ES384", key!("p384.pem"), key!("p384.pub")),
        ("ES512", key!("p521.pem"), key!("p521.pub")),
        ("EdDSA", key!("ed25519.pem"), key!("ed25519.pub")),
        // ring 0.16 put the public key inside an explicit tag.
        ("EdDSA", key!("ed25519-explicit-tag.pem"), key!("ed25519.pub")),
    ];
    for (method, private, public) in rsa.into_iter().chain(others) {
        let signing = tokens(method, private.clone(), public.clone());
        let verifying = tokens(method, None, public);
        let token = signing.assign("u", 7, NOW).expect("signed");
        assert_eq!(verifying.caller(&token, NOW), caller("u", 7), "{method}");
        assert_eq!(verifying.caller(&token, NOW + 299), caller("u", 7));
        assert_eq!(verifying.caller(&token, NOW + 300), None);
        assert_eq!(verifying.assign("u", 7, NOW), None, "only a private key signs");
        // Replace the user but keep the signature.
        let (head, rest) = token.split_once('.').expect("three parts");
        let (_, signature) = rest.split_once('.').expect("three parts");
        let claims = BASE64.encode(format!(r#"{{"exp":{},"revision":7,"username":"root"}}"#, NOW + 300));
        assert_eq!(verifying.caller(&format!("{head}.{claims}.{signature}"), NOW), None);
    }
}

#[test]
fn a_shared_secret_signs_and_verifies() {
    for method in ["HS256", "HS384", "HS512"] {
        let tokens = tokens(method, Some(b"secret".to_vec()), None);
        let token = tokens.assign("u", 1, NOW).expect("signed");
        assert_eq!(tokens.caller(&token, NOW), caller("u", 1));
        assert_eq!(self::tokens(method, Some(b"other".to_vec()), None).caller(&token, NOW), None);
    }
}

#[test]
fn a_repeated_token_is_verified_once_and_still_expires() {
    let mut member = tokens("HS256", Some(b"secret".to_vec()), None);
    let [used, unused] = ["used", "unused"].map(|user| member.assign(user, 7, NOW).expect("signed"));
    assert_eq!(member.caller(&used, NOW), caller("used", 7));

    let with_new_key = tokens("HS256", Some(b"other".to_vec()), None);
    assert_eq!(with_new_key.caller(&used, NOW), None);

    // From here on, each check of a signature fails.
    member.verifier = with_new_key.verifier;
    assert_eq!(member.caller(&unused, NOW), None);
    assert_eq!(member.caller(&used, NOW + 299), caller("used", 7));
    assert_eq!(member.caller(&used, NOW + 300), None);
}

/// Guards against algorithm confusion, where a token chooses how it is verified.
#[test]
fn only_the_configured_signing_method_is_accepted() {
    let rsa = tokens("RS256", None, key!("rsa.pub"));
    let public = tailwater_tls::public_key(&key!("rsa.pub").expect("there")).expect("a key");
    for secret in [public, key!("rsa.pub").expect("there")] {
        let forged = tokens("HS256", Some(secret), None).assign("root", 1, NOW).expect("signed");
        assert_eq!(rsa.caller(&forged, NOW), None);
    }
    let claims = BASE64.encode(r#"{"revision":1,"username":"root"}"#);
    for head in [r#"{"alg":"none"}"#, r#"{"alg":"RS256"}"#, r#"{"alg":""}"#, "{}", "?"] {
        let head = BASE64.encode(head);
        for token in [format!("{head}.{claims}."), format!("{head}.{claims}"), format!("{head}.{claims}.AAAA")] {
            assert_eq!(rsa.caller(&token, NOW), None, "{token}");
        }
    }
    for noise in ["", ".", "..", "...", "a.b.c"] {
        assert_eq!(rsa.caller(noise, NOW), None);
    }
}

#[test]
fn claims_from_other_issuers_are_parsed_as_in_etcd() {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, b"secret");
    let tokens = tokens("HS256", Some(b"secret".to_vec()), None);
    let found = |claims: &str| {
        let signed = format!("{}.{}", BASE64.encode(r#"{"typ":"JWT","alg":"HS256"}"#), BASE64.encode(claims));
        let token = format!("{signed}.{}", BASE64.encode(hmac::sign(&secret, signed.as_bytes())));
        tokens.caller(&token, NOW)
    };
    assert_eq!(found(r#"{"username":"u","revision":3.0,"more":[]}"#), caller("u", 3));
    assert_eq!(found(r#"{"username":"u","revision":-1}"#), caller("u", 0));
    for refused in [
        r#"{"username":"u"}"#,
        r#"{"revision":1}"#,
        r#"{"username":"u","revision":"1"}"#,
        r#"{"username":7,"revision":1}"#,
        r#"{"username":"u","revision":1,"exp":1}"#,
        r#"{"username":"u","revision":1,"exp":"never"}"#,
        r#"{"username":"u","revision":1,"nbf":1900000000}"#,
    ] {
        assert_eq!(found(refused), None, "{refused}");
    }
}

#[test]
fn the_public_key_may_come_from_a_certificate() {
    let token = tokens("RS256", key!("rsa.pem"), key!("rsa.crt")).assign("u", 3, NOW).expect("signed");
    let verifier = tokens("RS256", None, key!("rsa.crt"));
    assert_eq!(verifier.caller(&token, NOW).map(|caller| caller.user), Some("u".to_owned()));
}

#[test]
fn unusable_keys_are_reported() {
    let refused = |method, private, public| JwtTokens::new(&config(method, private, public)).err().expect("refused");
    assert_eq!(refused("ES512", key!("p384.pem"), None), "the priv-key is not a P-521 key");
    for method in ["ES256", "ES512", "RS256", "EdDSA"] {
        assert_eq!(refused(method, None, key!("p384.pub")), format!("the pub-key is not a key for {method}"));
    }
    assert!(
        refused("RS256", None, key!("rsa-1024.pub")).starts_with("the pub-key holds an unsupported RSA key of 1024")
    );
    assert_eq!(refused("RS256", None, None), "missing key data");
    assert_eq!(refused("HS256", None, key!("rsa.pub")), "a priv-key is needed");
    assert!(refused("ES999", key!("p256.pem"), None).starts_with("sign-method \"ES999\" is not one of RS256"));
    assert_eq!(refused("ES256", key!("p256.pem"), key!("p384.pub")), "public and private keys don't match");
    assert_eq!(refused("RS256", Some(b"x".to_vec()), None), "the priv-key is not a PEM file");
    assert_eq!(refused("RS256", None, Some(b"x".to_vec())), "the pub-key is not a PEM file");
    assert!(refused("RS256", key!("p256.pem"), None).starts_with("the priv-key is not an RSA key"));
    assert!(
        refused("ES384", key!("p256.pem"), None).starts_with("the priv-key doesn't match the signing method's curve")
    );
    assert!(refused("EdDSA", key!("rsa.pem"), None).starts_with("the priv-key is not an Ed25519 key"));
}

proptest::proptest! {
    #[test]
    fn key_parsers_do_not_panic_on_random_bytes(noise: Vec<u8>) {
        let body = base64::engine::general_purpose::STANDARD.encode(&noise);
        let wrapped = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");
        for file in [&noise, wrapped.as_bytes()] {
            assert!(tailwater_tls::private_key(file).is_err() && tailwater_tls::public_key(file).is_err());
        }
    }
}
