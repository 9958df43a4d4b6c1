//! Draws what the clients do.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tailwater_api::etcdserverpb::{self as pb, watch_create_request::FilterType};

use crate::gateway::support::client::range;

const TEAMS: usize = 4;
/// These ranges get puts and deletes all the time.
const BUSY: [(&str, &str); 4] = [("busy/", "busy0"), ("busy/0", "busy/4"), ("busy/2", "busy/7"), ("a", "z")];
/// These change only at the end.
const QUIET: [(&str, &str); 3] = [("quiet/", "quiet0"), ("quiet/0", ""), ("quiet/1", "")];
/// A client has at most this many watchers that it hasn't cancelled.
const WATCHERS_MAX: usize = 6;

/// Clients with one token, which choose their watches from one short list. So many of their watchers are equal.
pub(super) type Team = Vec<Script>;

/// The steps of one client, each with the time for which the client reads afterwards.
pub(super) type Script = Vec<(Step, Duration)>;

pub(super) enum Step {
    /// The start revision is this far from the newest revision, if there is one.
    Create(pb::WatchCreateRequest, Option<i64>),
    /// Cancels the watcher of the client's create step with this index.
    Cancel(usize),
    AskForProgress,
    /// Reads nothing for this long.
    Pause(Duration),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Habit {
    /// Never asks for progress, so its quiet watchers depend on the progress on close.
    Silent,
    Asking,
    /// Watches only busy ranges, because a client that doesn't read may miss the progress on close.
    Pausing,
}

pub(super) fn draw(random: &mut StdRng, duration: Duration) -> Vec<Team> {
    let team = |_| {
        let busy = [(); 2].map(|()| draw_watch(random, &BUSY));
        let quiet = [(); 2].map(|()| draw_watch(random, &QUIET));
        let all = [busy.clone(), quiet].concat();
        let script = |habit| draw_script(random, habit, if habit == Habit::Pausing { &busy } else { &all }, duration);
        [Habit::Silent, Habit::Silent, Habit::Asking, Habit::Pausing].map(script).into()
    };
    (0..TEAMS).map(team).collect()
}

fn draw_watch(random: &mut StdRng, ranges: &[(&str, &str)]) -> pb::WatchCreateRequest {
    let (key, end) = ranges.choose(random).unwrap();
    let filters = match random.random_range(0..6) {
        0 => vec![FilterType::Noput as i32],
        1 => vec![FilterType::Nodelete as i32],
        _ => Vec::new(),
    };
    pb::WatchCreateRequest {
        filters,
        prev_kv: random.random_bool(0.4),
        progress_notify: random.random_bool(0.25),
        ..range(key, end)
    }
}

fn draw_create(random: &mut StdRng, watches: &[pb::WatchCreateRequest]) -> Step {
    let watch = watches.choose(random).unwrap().clone();
    let start = match random.random_range(0..10) {
        0..4 => None,
        4..6 => Some(-random.random_range(0..20)),
        6..8 => Some(1),
        8 => Some(random.random_range(2..100)),
        _ => Some(1_000_000),
    };
    // Watchers with `fragment` never share, so only a few have it.
    Step::Create(pb::WatchCreateRequest { fragment: random.random_bool(0.1), ..watch }, start)
}

fn draw_script(random: &mut StdRng, habit: Habit, watches: &[pb::WatchCreateRequest], duration: Duration) -> Script {
    let mut script: Script = (0..4).map(|_| (draw_create(random, watches), Duration::ZERO)).collect();
    let mut running: Vec<usize> = (0..script.len()).collect();
    let mut created = running.len();
    let mut planned = Duration::ZERO;
    while planned < duration {
        let mut reading = Duration::from_millis(random.random_range(200..1200));
        let step = match (habit, random.random_range(0..4)) {
            (Habit::Asking, 0..3) => Step::AskForProgress,
            (Habit::Pausing, 0..2) => {
                let pause = Duration::from_millis(random.random_range(100..800));
                planned += pause;
                Step::Pause(pause)
            }
            _ if running.len() == WATCHERS_MAX || (running.len() > 3 && random.random_bool(0.4)) => {
                Step::Cancel(running.swap_remove(random.random_range(0..running.len())))
            }
            _ => {
                running.push(created);
                created += 1;
                draw_create(random, watches)
            }
        };
        if habit == Habit::Silent {
            // Each new watcher renews the token, which has to expire now and then.
            reading *= 4;
        }
        reading = reading.min(duration.saturating_sub(planned));
        planned += reading;
        script.push((step, reading));
    }
    script
}
