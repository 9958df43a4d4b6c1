use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::time::advance;

use super::super::jwt::JwtConfig;
use super::*;

/// The members' time, in seconds. Their tokens last a minute.
const NOW: u64 = 1000;

fn member(secret: &str) -> JwtTokens {
    let private_key = Some(secret.into());
    let config = JwtConfig { sign_method: "HS256".into(), public_key: None, private_key, ttl_seconds: 60 };
    JwtTokens::new(&config).expect("a shared secret")
}

fn login(secret: &str, user: &str) -> Authenticated {
    let token = member(secret).assign(user, 7, NOW).expect("signed");
    Authenticated {
        user: user.into(),
        redacted_secret: Validity::of(&token, &member(secret), NOW * 1000).to_redacted_secret(),
        token,
    }
}

/// Returns a fanout whose members have these secrets, and don't answer.
fn fanout(secrets: &[&str]) -> DelegatedJwts {
    let key_ids = secrets.iter().map(|secret| member(secret).key_id()).collect();
    DelegatedJwts::new(key_ids, Box::new(|_| Box::pin(async { Err(Fault::Timeout) })))
}

#[tokio::test(start_paused = true)]
async fn a_token_lasts_as_long_as_the_member_says_whatever_the_clock() {
    for clock in [0, NOW, NOW + 600] {
        let (fanout, login) = (fanout(&["secret"]), login("secret", "u"));
        assert!(fanout.is_unknown(&login.token, clock));
        assert_eq!(fanout.caller(&login.token), None);
        fanout.learn(&login);
        for (step_ms, is_valid) in [(0, true), (59_999, true), (1, false)] {
            advance(Duration::from_millis(step_ms)).await;
            assert!(!fanout.is_unknown(&login.token, clock));
            let expected = is_valid.then(|| Caller { user: "u".into(), auth_revision: 7, is_restoring: false });
            assert_eq!(fanout.caller(&login.token), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_ends_when_no_running_member_has_its_key() {
    let (before, after) = (fanout(&["old"]), fanout(&["new"]));
    let logins = [login("old", "u"), login("new", "u")];
    let valid_at = |fanout: &DelegatedJwts| logins.each_ref().map(|it| fanout.caller(&it.token).is_some());
    for login in &logins {
        before.learn(login);
    }
    assert_eq!(valid_at(&before), [true, true]);
    advance(UNLISTED_KEY_LIFETIME).await;
    assert_eq!(valid_at(&before), [true, false]);
    after.copy_from(&before);
    assert_eq!(valid_at(&after), [false, true]);
    assert_eq!(logins.map(|login| after.is_unknown(&login.token, NOW)), [true, false]);
}

#[test]
fn a_verified_signature_or_verified_claims_prove_nothing_for_another_token() {
    let (fanout, real) = (fanout(&["secret"]), login("secret", "u"));
    fanout.learn(&real);
    let of_root = login("guess", "root").token;
    let (root, _) = of_root.rsplit_once('.').expect("three parts");
    let (_, signature) = real.token.rsplit_once('.').expect("three parts");
    for forged in [login("guess", "u").token, format!("{root}.{signature}")] {
        assert_eq!(fanout.caller(&forged), None);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_refused_token_cost_the_members_one_check_a_second() {
    let checks = Arc::new(AtomicUsize::new(0));
    let counted = checks.clone();
    let refuse: LoginForwarder = Box::new(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(None) })
    });
    let (fanout, token) = (DelegatedJwts::new(BTreeSet::new(), refuse), login("old", "u").token);
    for _ in 0..3000 {
        if fanout.is_unknown(&token, NOW) {
            assert_eq!(fanout.verify(token.clone(), NOW).await, Ok(()));
        }
        advance(Duration::from_millis(1)).await;
    }
    assert_eq!(checks.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn without_a_member_only_an_expired_token_is_refused() {
    let (fanout, token) = (fanout(&["secret"]), login("secret", "u").token);
    assert_eq!(fanout.verify(token.clone(), NOW).await, Err(Fault::Timeout));
    assert_eq!(fanout.verify(token, NOW + 60).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_silent_member_delays_the_refusal_of_an_expired_token_by_a_second() {
    let fanout = DelegatedJwts::new(BTreeSet::new(), Box::new(|_| Box::pin(std::future::pending())));
    let (token, began) = (login("secret", "u").token, Instant::now());
    assert_eq!(fanout.verify(token.clone(), NOW + 60).await, Ok(()));
    assert_eq!((began.elapsed(), fanout.caller(&token)), (EXPIRED_PATIENCE, None));
}

#[test]
fn no_member_is_asked_about_malformed_tokens() {
    for token in ["", "a.b.c", "tw1.AAAA.AAAA"] {
        assert!(!fanout(&[]).is_unknown(token, NOW), "{token}");
    }
}

#[test]
fn the_key_id_differs_with_the_secret() {
    assert_eq!(member("secret").key_id(), member("secret").key_id());
    assert_ne!(member("secret").key_id(), member("other").key_id());
}
