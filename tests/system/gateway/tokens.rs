//! A token counts only when a client creates a watcher, and rights count for as long as the watcher runs. Each test
//! expects the same at a fanout and at a gateway.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{command, eventually, until};
use tailwater_tests::{Kind, RawClient, program};

use super::support::client::{Client, INVALID_TOKEN, Stream, create, key};
use super::support::node::{Node, Tier};
use super::support::session::Session;
use super::support::watcher::State;
use super::support::{deliver, until_shared};
use crate::auth::client::{add_user, enable, grant_role, login, manage, password, revoke_role};

const TTL: Duration = Duration::from_secs(3);
/// A gateway gives the watches that it swaps at a replica the IDs above this one.
const SWAPPED_IDS: i64 = 1 << 48;
/// The field of a `WatchRequest` in which a gateway names the watcher that a new one replaces.
const REPLACES: u32 = 101;
/// Headers that nodes send to each other.
const NODE_HEADERS: [(&str, &str); 3] =
    [("tailwater-position-min", "1/1"), ("tailwater-remote", "127.0.0.1:1"), ("grpcgateway-accept", "tailwater")];

/// A tier with auth. Tokens expire soon at the fanout and the gateway, but not at the member.
struct Secured {
    tier: Tier,
    /// Root at the member.
    writer: Client,
    admin: RawClient,
}

impl Secured {
    async fn start(ttl: Duration) -> Self {
        let ttl = format!("--auth-token-ttl={}", ttl.as_secs());
        let tier = Tier::start(&[&ttl], &[&ttl]).await;
        let admin = RawClient::new(&tier.member.url).unwrap();
        enable(&admin).await;
        let admin = login(&admin, "root").await;
        let writer = tier.member.client();
        let writer = writer.with_token(&writer.log_in("root").await.unwrap());
        Self { tier, writer, admin }
    }

    /// Adds a user who may read the keys that begin with `a`. Returns a token that the fanout has accepted.
    async fn add_user(&self, name: &str) -> String {
        add_user(&self.admin, name).await;
        manage(&self.admin, "UserGrantRole", grant_role(name, "right")).await;
        eventually("the fanout knows the user", async || {
            let token = self.tier.member.client().log_in(name).await.unwrap();
            self.tier.fanout.client().with_token(&token).get("a").await.ok().map(|_| token)
        })
        .await
    }

    /// Adds a user, and returns a token with the watchers that `watch` has created with it. `watch` returns `None` if
    /// the token is refused. If the token had time to expire, it then gets a new one.
    async fn watch_as<T>(&self, user: &str, watch: impl AsyncFn(&str) -> Option<T>) -> (String, T) {
        self.add_user(user).await;
        eventually("the watchers are created before their token expires", async || {
            let begun = Instant::now();
            let token = self.tier.member.client().log_in(user).await.unwrap();
            let watchers = watch(&token).await;
            assert!(watchers.is_some() || begun.elapsed() >= TTL, "a new token was refused");
            Some((token, watchers?))
        })
        .await
    }

    /// Adds a user. Returns a token, two watchers of `name` that share a watch at the gateway, and one at the fanout.
    async fn watch_at_both(&self, user: &str, name: &str) -> (String, Vec<Session>) {
        self.watch_as(user, async |token: &str| {
            let Tier { gateway, fanout, .. } = &self.tier;
            let mut sessions = vec![session(gateway, token, name).await?, session(gateway, token, name).await?];
            until_shared(&self.writer, fanout, name, &mut sessions).await;
            sessions.push(session(fanout, token, name).await?);
            Some(sessions)
        })
        .await
    }

    /// Each use of a token renews it, so each attempt waits for a whole TTL.
    async fn until_expired(&self, token: &str) {
        let client = self.tier.fanout.client().with_token(token);
        until("the token expires", async || {
            tokio::time::sleep(TTL + Duration::from_millis(300)).await;
            client.get("a").await.is_err_and(|status| status.message() == INVALID_TOKEN)
        })
        .await;
    }
}

/// Returns a session that watches `name`, or `None` if the token is refused.
async fn session(node: &Node, token: &str, name: &str) -> Option<Session> {
    let mut session = Session::new(Client::narrow(&node.url).with_token(token), None);
    if matches!(&session.add(key(name)).await.state, State::Ended(reason) if reason.ends_with(INVALID_TOKEN)) {
        return None;
    }
    session.assert_none_was_ended();
    Some(session)
}

#[tokio::test]
async fn a_slow_shared_watcher_outlives_its_token() {
    // These add up to more than a shared watch keeps.
    const EVENTS: usize = 24;
    const VALUE_BYTES: usize = 500_000;
    let secured = Secured::start(TTL).await;
    let (token, mut sessions) = secured.watch_at_both("slow", "a").await;
    secured.until_expired(&token).await;

    let mut last = 0;
    for _ in 0..EVENTS {
        last = secured.writer.put("a", VALUE_BYTES).await.unwrap();
    }
    for session in sessions.iter_mut().rev() {
        let before = session.watchers[0].events.len();
        session.run_until("the watcher catches up", |it| !it.is_open() || it.watchers[0].has_reached(last)).await;
        session.assert_none_was_ended();
        assert_eq!(session.watchers[0].events.len() - before, EVENTS, "the stream has ended: {}", !session.is_open());
    }
    deliver(&secured.writer, "a", &mut sessions).await;
}

/// Asks for the range of the running watcher again, in every way in which a gateway's swap may look.
async fn assert_new_watches_are_refused(stream: &mut Stream, case: &str) {
    for watch_id in [0, SWAPPED_IDS + 100] {
        for replaces in [None, Some(1), Some(SWAPPED_IDS + 1)] {
            let mut request = create(pb::WatchCreateRequest { watch_id, ..key("a") }).encode_to_vec();
            if let Some(replaces) = replaces {
                prost::encoding::int64::encode(REPLACES, &replaces, &mut request);
            }
            stream.send_bytes(request);
            let answer = stream.response().await;
            let is_refused = answer.created && answer.canceled && answer.cancel_reason.ends_with(INVALID_TOKEN);
            assert!(is_refused, "{case}, with ID {watch_id} in place of {replaces:?}: {answer:?}");
        }
    }
}

/// Opens a stream for each node and each choice of headers. Returns `None` if the token is refused.
async fn watch_with_all_headers(tier: &Tier, token: &str) -> Option<Vec<(String, Stream)>> {
    let request = create(pb::WatchCreateRequest { watch_id: 1, ..key("a") });
    let mut streams = Vec::new();
    for (name, node) in [("the fanout", &tier.fanout), ("the gateway", &tier.gateway)] {
        for headers in [&[][..], &NODE_HEADERS[..]].into_iter().chain(NODE_HEADERS.chunks(1)) {
            let client = node.client().with_token(token);
            let client = headers.iter().fold(client, |client, (name, value)| client.with_header(name, value));
            let opened = client.open("Watch/Watch", &request).await;
            if name == "the gateway" && headers.contains(&NODE_HEADERS[0]) {
                assert!(opened.is_err(), "a gateway refuses all calls that claim to be forwarded");
                continue;
            }
            let mut stream = opened.unwrap();
            let created = stream.response().await;
            if created.cancel_reason.ends_with(INVALID_TOKEN) {
                return None;
            }
            assert!(created.created && !created.canceled, "{created:?}");
            streams.push((format!("at {name} with {headers:?}"), stream));
        }
    }
    Some(streams)
}

#[tokio::test]
async fn a_clients_new_watch_with_an_expired_token_is_refused_on_a_running_stream() {
    let secured = Secured::start(TTL).await;
    let watch = async |token: &str| watch_with_all_headers(&secured.tier, token).await;
    let (token, mut streams) = secured.watch_as("late", watch).await;
    until("some watchers share", async || {
        let before = secured.tier.fanout.events_sent().await;
        assert_running(&secured.writer, &mut streams).await;
        secured.tier.fanout.events_sent().await - before < streams.len()
    })
    .await;
    secured.until_expired(&token).await;

    for (case, stream) in &mut streams {
        assert_new_watches_are_refused(stream, case).await;
    }
    assert_running(&secured.writer, &mut streams).await;
}

async fn assert_running(writer: &Client, streams: &mut [(String, Stream)]) {
    writer.put("a", 1).await.unwrap();
    for (case, stream) in streams {
        let response = stream.response().await;
        assert_eq!((response.watch_id, response.events.len()), (1, 1), "{case}: {response:?}");
    }
}

#[tokio::test]
async fn a_lost_permission_and_a_deleted_user_cancel_watchers_whose_token_has_expired() {
    let secured = Secured::start(TTL).await;
    let (mut sessions, mut tokens) = (Vec::new(), Vec::new());
    for user in ["revoked", "deleted"] {
        let (token, of_user) = secured.watch_at_both(user, &format!("a-{user}")).await;
        sessions.extend(of_user);
        tokens.push(token);
    }
    join_all(tokens.iter().map(|token| secured.until_expired(token))).await;

    manage(&secured.admin, "UserRevokeRole", revoke_role("revoked", "right")).await;
    manage(&secured.admin, "UserDelete", pb::AuthUserDeleteRequest { name: "deleted".into() }).await;
    secured.writer.put_all(&["a-revoked", "a-deleted"], 1).await;
    for session in &mut sessions {
        let before = session.watchers[0].events.len();
        session.run_until("the watcher is cancelled", |it| !it.is_open() || !it.watchers[0].is_running()).await;
        assert!(session.is_open(), "the whole stream has ended");
        assert_eq!(session.watchers[0].events.len(), before, "a watcher got an event without the right to it");
    }
    for of_user in sessions.chunks(3) {
        let ends: Vec<&State> = of_user.iter().map(|session| &session.watchers[0].state).collect();
        assert_eq!(ends[..2], [ends[2]; 2], "the gateway gives the fanout's reason");
    }
}

#[tokio::test]
async fn watches_that_fit_a_quota_at_a_fanout_fit_through_a_gateway() {
    const QUOTA: usize = 10;
    let secured = Secured::start(Duration::from_secs(300)).await;
    let Tier { gateway, fanout, member } = &secured.tier;
    let mut command = command(program(Kind::Tailwater).unwrap());
    command.args(["quota", "set", "--for-user=*", &format!("--watches={QUOTA}"), "--endpoints", &member.url]);
    let output = command.arg(format!("--user=root:{}", password("root"))).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let greedy = fanout.client().with_token(&secured.add_user("greedy").await);
    let mut session = Session::watching(greedy, vec![key("a"); QUOTA]).await;
    until("the fanout applies the quota", async || !session.add(key("a")).await.is_running()).await;

    for (name, node) in [("fanout", fanout), ("gateway", gateway)] {
        for equals in [1, 2, QUOTA] {
            let user = format!("{name}-{equals}");
            let client = node.client().with_token(&secured.add_user(&user).await);
            let mut sessions = Vec::new();
            for number in 0..QUOTA {
                let watched = format!("a-{user}-{}", number / equals);
                sessions.push(Session::watching(client.clone(), [key(&watched)]).await);
                if name == "gateway" && number % equals > 0 {
                    until_shared(&secured.writer, fanout, &watched, &mut sessions).await;
                } else {
                    deliver(&secured.writer, &watched, &mut sessions).await;
                }
            }
        }
    }
}
