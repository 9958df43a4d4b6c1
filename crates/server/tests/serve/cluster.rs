//! A cluster of three member processes, and a helper that runs the commands suggested in their logs.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tailwater_testkit::free_port;
use tempfile::TempDir;

use crate::support::{Server, outcome, tailwater};

/// A cluster of three members, each of which can be started individually.
pub(crate) struct Cluster {
    home: TempDir,
    /// Client port and peer port of each member.
    ports: Vec<(u16, u16)>,
    /// Peer URLs of each member. If a member has two URLs, nothing listens on the first.
    pub(crate) peer_urls: Vec<Vec<String>>,
    starts: usize,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let ports: Vec<_> = (0..3).map(|_| (free_port(), free_port())).collect();
        let mut peer_urls: Vec<_> = ports.iter().map(|(_, peer)| vec![format!("http://127.0.0.1:{peer}")]).collect();
        peer_urls[0].insert(0, format!("http://127.0.0.1:{}", free_port()));
        Self { home: tempfile::tempdir().unwrap(), ports, peer_urls, starts: 0 }
    }

    pub(crate) fn data(&self, at: usize) -> PathBuf {
        self.home.path().join(format!("m{at}"))
    }

    fn member_flags(&self, at: usize) -> [String; 4] {
        let named =
            self.peer_urls.iter().enumerate().flat_map(|(at, urls)| urls.iter().map(move |url| format!("m{at}={url}")));
        [
            format!("--name=m{at}"),
            format!("--data-dir={}", self.data(at).display()),
            format!("--initial-advertise-peer-urls={}", self.peer_urls[at].join(",")),
            format!("--initial-cluster={}", named.collect::<Vec<_>>().join(",")),
        ]
    }

    /// Replaces a member's data by a snapshot, and returns what the command says.
    pub(crate) fn restore(&self, at: usize, source: &str) -> String {
        std::fs::remove_dir_all(self.data(at)).ok();
        let line = format!("snapshot restore {source} {}", self.member_flags(at).join(" "));
        let (code, said) = outcome(tailwater(&line.split(' ').collect::<Vec<_>>()));
        assert_eq!(code, Some(0), "{said}");
        said
    }

    pub(crate) fn start(&mut self, at: usize, flags: &[&str]) -> Server {
        let (client, peer) = self.ports[at];
        let url = format!("http://127.0.0.1:{client}");
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
        ];
        arguments.extend(self.member_flags(at));
        arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        self.starts += 1;
        Server::spawn(client, self.home.path().join(format!("log{}", self.starts)), &arguments)
    }
}

pub(crate) fn kill(server: &mut Server) {
    server.signal("KILL");
    server.wait();
}

/// Transient errors that an operator would retry. Members don't count as healthy until a few seconds after connecting,
/// and the leader may change on a busy machine.
const PASSING: [&str; 4] = ["unhealthy cluster", "leader changed", "no leader", "timed out"];

/// Runs the commands that `text` quotes in backticks, as an operator reading the log would.
pub(crate) fn run_commands(text: &str) {
    let mut commands = text.split('`').skip(1).step_by(2).peekable();
    assert!(commands.peek().is_some(), "{text}");
    for command in commands {
        assert!(command.contains("--endpoints"), "the default port isn't this test's: {command}");
        let arguments: Vec<&str> = command.strip_prefix("etcdctl ").unwrap().split(' ').collect();
        let begun = Instant::now();
        let mut tries = 0;
        loop {
            let (code, errors) = outcome(tailwater(&arguments));
            tries += 1;
            // An attempt that seemed to fail may still have taken effect.
            let is_done = tries > 1 && ["already exist", "not found"].iter().any(|done| errors.contains(done));
            if code == Some(0) || is_done {
                break;
            }
            let is_passing = PASSING.iter().any(|passing| errors.contains(passing));
            assert!(is_passing && begun.elapsed() < Duration::from_secs(30), "{command}: {errors}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}
