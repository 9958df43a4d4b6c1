use super::*;

/// Simulates writes 1, 2, 3 … at revisions 2, 3, 4 …, as two watchers of a correct server see them.
struct World {
    validator: Validator,
    watchers: [WatcherId; 2],
}

const KEYS: u64 = 3;

fn key(number: u64) -> Bytes {
    format!("/w/{}", number % KEYS).into()
}

fn kv(number: u64) -> mvccpb::KeyValue {
    let value = Mark { number, sent: 0 }.value(20);
    let mod_revision = i64::try_from(number).expect("small") + 1;
    let version = i64::try_from((number - 1) / KEYS).expect("small") + 1;
    mvccpb::KeyValue { key: key(number), value, mod_revision, version, ..Default::default() }
}

fn event(number: u64) -> mvccpb::Event {
    let prev_kv = number.checked_sub(KEYS).filter(|before| *before > 0).map(kv);
    mvccpb::Event { kv: Some(kv(number)), prev_kv, ..Default::default() }
}

impl World {
    fn new() -> Self {
        let validator = Validator::default();
        let group = validator.group(("/w/".into(), "/w0".into()), true);
        let watchers = [validator.watcher(group), validator.watcher(group)];
        Self { validator, watchers }
    }

    fn acknowledge(&self, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            self.validator.acknowledged(&key(number), i64::try_from(number).expect("small") + 1, number);
        }
    }

    fn receive(&self, watcher: usize, events: Vec<mvccpb::Event>) {
        let response = pb::WatchResponse { events, ..Default::default() };
        self.validator.received(self.watchers[watcher], &response);
    }

    /// Delivers one event per response. `change` alters what the second watcher receives.
    fn run(&self, change: impl Fn(u64) -> Vec<mvccpb::Event>) -> (u64, Vec<String>) {
        for number in 1..=20 {
            self.receive(0, vec![event(number)]);
            if number % 2 == 0 {
                self.acknowledge([number - 1, number]);
            }
            self.receive(1, change(number));
        }
        self.validator.finish()
    }
}

#[test]
fn a_correct_server_has_no_violations() {
    let world = World::new();
    assert_eq!(world.run(|number| vec![event(number)]), (0, vec![]));
    assert!(world.validator.is_settled());
    let world = World::new();
    world.receive(1, vec![event(1), event(2), event(3)]);
    world.acknowledge(1..=4);
    assert!(!world.validator.is_settled());
    world.receive(1, vec![event(4)]);
    world.receive(0, vec![event(1), event(2), event(3), event(4)]);
    assert_eq!(world.validator.finish(), (0, vec![]));
}

#[test]
fn dropped_duplicated_and_reordered_events_are_detected() {
    let dropped = |number| if number == 7 { vec![] } else { vec![event(number)] };
    assert!(World::new().run(dropped).0 > 0);
    let doubled = |number| if number == 7 { vec![event(7), event(7)] } else { vec![event(number)] };
    assert!(World::new().run(doubled).0 > 0);
    let reordered = |number| match number {
        7 => vec![event(8)],
        8 => vec![event(7)],
        number => vec![event(number)],
    };
    assert!(World::new().run(reordered).0 > 0);
    let foreign = |number| if number == 7 { vec![event(7), event(8)] } else { vec![event(number)] };
    assert!(World::new().run(foreign).0 > 0);
}

#[test]
fn errors_that_affect_all_watchers_are_detected() {
    let all = |change: fn(u64) -> Vec<mvccpb::Event>| {
        let world = World::new();
        for number in 1..=20 {
            world.receive(0, change(number));
            world.receive(1, change(number));
            world.acknowledge([number]);
        }
        world.validator.finish().0
    };
    assert_eq!(all(|number| vec![event(number)]), 0);
    assert!(all(|number| if number == 20 { vec![] } else { vec![event(number)] }) > 0, "the last one is lost");
    assert!(all(|number| if number == 7 { vec![] } else { vec![event(number)] }) > 0, "one is lost");
    let no_prev = |number| vec![mvccpb::Event { prev_kv: None, ..event(number) }];
    assert!(all(no_prev) > 0, "the previous version is missing");
    let old_prev = |number: u64| {
        let prev_kv = number.checked_sub(2 * KEYS).filter(|before| *before > 0).map(kv);
        vec![mvccpb::Event { prev_kv, ..event(number) }]
    };
    assert!(all(old_prev) > 0, "an older version");
    let phantom = |number| {
        let kv = mvccpb::KeyValue { key: "/w/x".into(), ..kv(number) };
        vec![event(number), mvccpb::Event { kv: Some(kv), ..Default::default() }]
    };
    assert!(all(phantom) > 0, "nobody wrote it");
}

#[test]
fn a_revision_split_across_responses_is_detected() {
    let world = World::new();
    let other = |number| mvccpb::KeyValue { key: "/w/other".into(), version: 1, ..kv(number) };
    world.receive(0, vec![event(1)]);
    world.receive(0, vec![mvccpb::Event { kv: Some(other(1)), ..Default::default() }]);
    let (count, told) = world.validator.finish();
    assert!(count > 0 && told.iter().any(|text| text.starts_with("atomic")), "{told:?}");
}

#[test]
fn writes_with_an_unknown_answer_may_have_happened() {
    let world = World::new();
    world.validator.unknown(1);
    world.receive(0, vec![event(1)]);
    world.receive(1, vec![event(1)]);
    assert_eq!(world.validator.finish().0, 0);
}

#[test]
fn a_stale_read_is_found() {
    let validator = Validator::default();
    let read = |revision, kvs: Vec<mvccpb::KeyValue>| {
        let header = pb::ResponseHeader { revision, ..Default::default() };
        pb::RangeResponse { header: Some(header), kvs, ..Default::default() }
    };
    for number in 1..=4 {
        validator.acknowledged(&key(number), i64::try_from(number).expect("small") + 1, number);
    }
    let begin = validator.begin_read(&key(4));
    validator.end_read(begin, &key(4), &read(5, vec![kv(4)]));
    validator.end_read(begin, &key(4), &read(9, vec![kv(4)]));
    assert_eq!(validator.finish().0, 0);
    validator.end_read(begin, &key(4), &read(4, vec![kv(4)]));
    assert_eq!(validator.finish().0, 1, "an older revision");
    validator.end_read(begin, &key(4), &read(5, vec![kv(1)]));
    assert_eq!(validator.finish().0, 2, "an older version");
}

#[test]
fn put_must_advance_the_revision_even_without_watchers() {
    for (revision, violations) in [(6, 0), (5, 1), (0, 1)] {
        let validator = Validator::default();
        validator.acknowledged(&key(1), 5, 1);
        validator.end_put(validator.begin_put(), revision);
        assert_eq!(validator.finish().0, violations);
    }
}

#[test]
fn progress_that_goes_back_or_passes_an_event_is_detected() {
    // The two events have the revisions 2 and 3.
    let violations = |revision| {
        let world = World::new();
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        world.receive(0, vec![event(1)]);
        world.validator.received(world.watchers[0], &pb::WatchResponse { header, ..Default::default() });
        world.receive(0, vec![event(2)]);
        world.receive(1, vec![event(1), event(2)]);
        world.acknowledge(1..=2);
        world.validator.finish().0
    };
    assert_eq!([1, 2, 3].map(violations), [1, 0, 1]);
}
