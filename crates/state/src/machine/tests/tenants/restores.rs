//! Tests the command of a restore, and the writes that follow it.

use tailwater_api::authpb;
use tailwater_api::cells::Span;
use tailwater_api::tenants::{RestoreRequest, Settings};
use tailwater_model::Scope;

use super::*;

fn tenant() -> KeyRange {
    KeyRange::prefixed("/a/".into())
}

fn role(name: &str, prefixes: &[&str]) -> authpb::Role {
    let right = |prefix: &&str| {
        let (key, range_end) = KeyRange::prefixed((*prefix).to_owned().into()).to_etcd();
        authpb::Permission { perm_type: 2, key: key.into(), range_end: range_end.into() }
    };
    authpb::Role { name: name.into(), key_permission: prefixes.iter().map(right).collect() }
}

fn user(name: &str, roles: &[&str]) -> authpb::User {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    authpb::User { name: name.into(), password: b"hash".into(), roles, ..Default::default() }
}

fn quota(prefix: &'static str, user: &str) -> Quota {
    let limits = if user.is_empty() {
        Amounts { keys: Some(5), ..Amounts::default() }
    } else {
        Amounts { leases: Some(5), ..Amounts::default() }
    };
    Quota { prefix: prefix.into(), user: user.into(), limits: Some(limits), format_level: 0 }
}

fn settings() -> Settings {
    Settings {
        users: vec![user("a", &["a"])],
        roles: vec![role("a", &["/a/"])],
        quotas: vec![quota("/a/", ""), quota("", "a")],
    }
}

impl World {
    fn restore(&mut self, foreign_revision: i64, settings: Settings) -> Result<(), String> {
        let request = RestoreRequest {
            spans: vec![Span::from(&tenant())],
            foreign_revision,
            settings: Some(settings),
            is_check: false,
        };
        self.run(Command::Restore(request.into())).map(drop).map_err(|error| error.to_string())
    }
}

#[test]
fn settings_belong_to_a_prefix_only_if_they_reach_nothing_else() {
    let all = Settings {
        users: vec![
            user("a", &["a", "empty"]),
            user("admin", &["a", "root"]),
            user("both", &["a", "wide"]),
            user("idle", &["empty"]),
            user("root", &["a"]),
        ],
        roles: vec![
            role("a", &["/a/"]),
            role("b", &["/b/"]),
            role("empty", &[]),
            role("root", &["/a/"]),
            role("wide", &["/a/", "/a"]),
        ],
        quotas: vec![quota("/a/", ""), quota("/b/", ""), quota("", "*"), quota("", "a"), quota("", "both")],
    };
    assert_eq!(settings_within(&Scope::new(&[tenant()]), all), settings());
}

#[test]
fn the_revision_jumps_above_the_other_cluster_and_ends_only_the_history_of_the_keys() {
    let mut world = World::at_level(TENANTS_LEVEL);
    world.put("/b/key", "1");
    world.restore(500, Settings::default()).unwrap();
    assert_eq!(world.revision(), 1_000_000_500);
    world.machine = world.restarted();
    let read = |key: &'static str| {
        then([Request::RequestRange(pb::RangeRequest { key: key.into(), revision: 2, ..Default::default() })])
    };
    assert_eq!(world.txn(read("/a/key")), Err(ApplyError::Compacted));
    assert!(world.txn(read("/b/key")).is_ok());
    world.restore(7, Settings::default()).unwrap();
    assert_eq!(world.revision(), 1_000_000_502);
    assert!(world.restore(i64::MAX, Settings::default()).unwrap_err().contains("too high"));
}

#[test]
fn settings_are_added_whole_or_not_at_all() {
    let mut world = World::at_level(TENANTS_LEVEL);
    for _ in 0..2 {
        world.restore(0, settings()).unwrap();
    }
    let scope = Scope::new(&[tenant()]);
    let stored = world.restarted().settings(&scope);
    assert_eq!((&stored.users, &stored.roles, stored.quotas.len()), (&settings().users, &settings().roles, 2));
    let other_limit = Quota { limits: Some(Amounts { keys: Some(6), ..Amounts::default() }), ..quota("/a/", "") };
    for (other, name) in [
        (
            Settings { users: vec![authpb::User { password: b"other".into(), ..user("a", &["a"]) }], ..settings() },
            "the user",
        ),
        (Settings { roles: vec![role("a", &["/a/x/"])], ..settings() }, "the role"),
        (Settings { quotas: vec![other_limit], ..settings() }, "the quota of"),
        (Settings { quotas: vec![quota("/a/x/", "")], ..settings() }, "overlaps"),
        (Settings { users: vec![user("root", &["a"])], ..settings() }, "called root"),
    ] {
        let error = world.restore(500, other).unwrap_err();
        assert!(error.contains(name), "{error}");
        assert_eq!((world.revision(), world.machine.settings(&scope)), (1, stored.clone()));
    }
}

#[test]
fn the_writes_of_a_restore_pass_the_history_limit_and_do_not_count() {
    let restoring = || Some(Caller { is_restoring: true, ..Caller::default() });
    let write = || Command::Txn(then([sized("/a/key", 10_000)]));
    for (level, passes) in [(TENANTS_LEVEL - 1, false), (TENANTS_LEVEL, true)] {
        let mut world = World::at_level(level);
        world.limit("/a/", Amounts { history_bytes: Some(15_000), ..Amounts::default() }).unwrap();
        world.run(write()).unwrap();
        assert_eq!(world.run_as(restoring(), write()).is_ok(), passes);
        assert_eq!(world.run(write()), Err(ApplyError::NoSpace));
        assert_eq!(world.used().history_bytes, Some(10_048));
    }
}
