//! Some worlds enable auth. Most clients use root's certificate. The watchers in `crowd` use tokens, which expire
//! during the run.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::authpb::UserAddOptions;
use tailwater_api::etcdserverpb as pb;
use tailwater_service::auth::{AuthConfig, TokenConfig};

use super::World;
use super::nodes::Door;
use crate::violation::{Guarantee, broken};

pub(super) const ROOT: &str = "root";
/// A token expires if it goes unused for this long.
pub(super) const TTL: Duration = Duration::from_millis(800);

pub(super) fn config() -> AuthConfig {
    let config = AuthConfig { token: TokenConfig::Simple(TTL), ..AuthConfig::default() };
    // A token contains the real time. The leeway keeps the speed of this machine from deciding whether it is valid.
    config.clock.set(None);
    config
}

pub(super) async fn enable_auth(world: &Arc<World>) {
    let options = Some(UserAddOptions { no_password: true });
    let user = pb::AuthUserAddRequest { name: ROOT.into(), options, ..Default::default() };
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    change(world, "/etcdserverpb.Auth/UserAdd", &user).await;
    change(world, "/etcdserverpb.Auth/UserGrantRole", &grant).await;
    change(world, "/etcdserverpb.Auth/AuthEnable", &()).await;
    world.trace(|| "auth is enabled".to_owned());
    *world.token.lock() = Some(String::new());
    world.renew_token();
}

async fn change(world: &Arc<World>, path: &'static str, request: &impl prost::Message) {
    // An unconfirmed change counts as a success, because any cell that didn't confirm it will pick it up later.
    if let Err(text) = world.call::<()>(0, path, request).await
        && !text.contains("the change is made")
    {
        world.judge(broken(Guarantee::Live, format!("{path} has failed: {text}")));
    }
}

impl World {
    /// Gets a new token for all clients that use one, if a member of the home cell can issue it now.
    pub(super) fn renew_token(&self) {
        let Some(old) = self.token.lock().clone() else { return };
        let member = self.any_member(0);
        let Some((Door::Member(entry, _), _)) = self.nodes.lock()[member].door.clone() else { return };
        // A token contains the real (not virtual) time. Retry until the new token differs from the old one, to keep the
        // run deterministic.
        let new = std::iter::repeat_with(|| entry.server().issue_token(ROOT)).find(|new| new.as_ref() != Some(&old));
        if let Some(new) = new.flatten() {
            *self.token.lock() = Some(new);
        }
    }
}
