//! Tests logins at a fanout, which has neither the password hashes nor the secret that signs tokens.

use super::*;
use crate::route::with_auth;

pub(super) async fn login(server: &Server, name: &str, password: &str) -> Result<String, Status> {
    let mut auth = pb::auth_client::AuthClient::new(server.channel().await);
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    auth.authenticate(request).await.map(|answer| answer.into_inner().token)
}

pub(super) fn by<T>(token: &str, request: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(request);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// Gets a key that the user may read, and returns the outcome.
pub(super) async fn outcome_of(server: &Server, token: &str) -> Result<(), String> {
    let answer = server.kv().await.range(by(token, range("/a/k"))).await;
    answer.map(|_| ()).map_err(|status| status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_log_in_at_a_fanout_and_a_new_password_ends_their_tokens() {
    let members = Members::start(1);
    let mut first = members.fanout("first", &[]);
    first.wait_ready();
    let mut second = members.fanout("second", &[]);
    second.wait_ready();

    let token = with_auth(&first).await;
    let own = login(&second, "u", "word").await.unwrap();
    for server in [&first, &second] {
        for token in [&token, &own] {
            assert_eq!(outcome_of(server, token).await, Ok(()));
        }
        let refused = login(server, "u", "sword").await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: authentication failed, invalid user ID or password");
        let forged = outcome_of(server, &own.replace("tw1.A", "tw1.B")).await;
        assert_eq!(forged, Err("etcdserver: invalid auth token".to_owned()));
    }

    let root = login(&second, "root", "word").await.unwrap();
    let mut auth = pb::auth_client::AuthClient::new(second.channel().await);
    let change = pb::AuthUserChangePasswordRequest { name: "u".into(), password: "word".into(), ..Default::default() };
    auth.user_change_password(by(&root, change)).await.unwrap();
    for server in [&first, &second] {
        for token in [&token, &own] {
            eventually("the token has ended", async || outcome_of(server, token).await.err()).await;
        }
        assert_eq!(outcome_of(server, &root).await, Ok(()));
        let token = login(server, "u", "word").await.unwrap();
        assert_eq!(outcome_of(server, &token).await, Ok(()));
    }
}
