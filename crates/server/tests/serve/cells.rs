//! Tests how an operator keeps several cells alive, with the commands of the manual.

mod archive;
mod long_revisions;
mod moved_backups;
mod moves;
mod relists;
mod repairs;
mod together;

use std::path::PathBuf;

use tailwater_testkit::{free_port, wait_until};
use tempfile::TempDir;

use crate::support::{Server, command};

/// A cell of one member, which keeps its ports when it starts again.
struct Cell {
    server: Option<Server>,
    folder: TempDir,
    port: u16,
    scheme: &'static str,
    peer: String,
    flags: String,
    /// The flags of its clients.
    login: String,
}

impl Cell {
    fn new() -> Self {
        let (folder, peer) = (tempfile::tempdir().unwrap(), format!("http://127.0.0.1:{}", free_port()));
        Self {
            server: None,
            folder,
            port: free_port(),
            scheme: "http",
            peer,
            flags: String::new(),
            login: String::new(),
        }
    }

    fn started(flags: &str) -> Self {
        let mut cell = Self { flags: flags.into(), ..Self::new() };
        cell.start();
        cell
    }

    fn url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.port)
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    fn member_flags(&self) -> String {
        format!(
            "--data-dir={} --initial-cluster=default={1} --initial-advertise-peer-urls={1}",
            self.path("data"),
            self.peer
        )
    }

    fn spawn(&mut self) -> &mut Server {
        let (url, Self { peer, flags, .. }) = (self.url(), &self);
        let line = format!(
            "serve {} --listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls={peer} --bcrypt-cost=4 \
             --resume-quiet-watches=true {flags}",
            self.member_flags()
        );
        let arguments: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        self.server.insert(Server::spawn(self.port, PathBuf::from(self.path("log")), &arguments))
    }

    fn start(&mut self) {
        self.spawn().wait_ready();
    }

    fn kill(&mut self) {
        self.server = None;
    }

    fn lose(&mut self) {
        self.kill();
        std::fs::remove_dir_all(self.path("data")).ok();
    }

    /// Replaces the data by what a restore command makes, and starts the cell.
    #[track_caller]
    fn restore(&mut self, line: &str) {
        self.lose();
        command(&format!("{line} {}", self.member_flags())).unwrap();
        self.start();
    }

    fn run(&self, line: &str) -> Result<String, String> {
        command(format!("{line} --endpoints={} {}", self.url(), self.login).trim_end())
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        // A move needs a second without a stall of the machine. One that got none has changed nothing.
        let is_too_late = |error: &String| error.contains("the cells didn't get ready within a second");
        match self.run(line) {
            Err(error) if line.starts_with("cells move") && is_too_late(&error) => self.run(line).unwrap(),
            outcome => outcome.unwrap(),
        }
    }

    #[track_caller]
    fn refuses(&self, line: &str, cause: &str) {
        assert_refused(self.run(line), cause);
    }

    /// Repeats a command until its output or its error has `text`.
    #[track_caller]
    fn says(&self, line: &str, text: &str) {
        wait_until(&format!("`{line}` says {text:?}"), || {
            let said = self.run(line).unwrap_or_else(|error| error);
            said.contains(text) || {
                eprintln!("{said}");
                false
            }
        });
    }

    /// Returns all keys with their values, separated by spaces.
    fn all(&self) -> String {
        self.says("get --from-key ! -w json", "header");
        self.ok("get --from-key !").split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Gives the keys that begin with `name` to a cell of that name.
    #[track_caller]
    fn add(&self, name: &str, cell: &Self) {
        self.ok("cells init");
        self.ok(&format!("cells add {name} --prefix={name} --cell={}", cell.url()));
    }

    /// Saves a snapshot, and returns the command that restores it.
    fn save(&self, flags: &str) -> String {
        let file = self.path(&format!("snapshot{flags}"));
        self.ok(format!("snapshot save {file} {flags}").trim_end());
        format!("snapshot restore {file}")
    }

    fn grant(&self, seconds: u32) -> String {
        self.ok(&format!("lease grant {seconds}")).split(' ').nth(1).unwrap().to_owned()
    }

    /// Starts a fanout or a gateway for this cell.
    fn follower(&self, flags: &str) -> Self {
        let line = format!("--upstream={} {flags}", self.peer);
        let server = Server::start_bare(&line.split(' ').collect::<Vec<_>>());
        Self { port: server.port, server: Some(server), ..Self::new() }
    }
}

#[track_caller]
fn assert_refused(outcome: Result<String, String>, cause: &str) {
    let refusal = outcome.unwrap_err();
    assert!(refusal.contains(cause), "{refusal}");
}

/// Returns a home with the key "a", and the cell "b" with the key "b". Both have the value 1.
fn two_cells() -> (Cell, Cell) {
    let (home, cell) = (Cell::started(""), Cell::started(""));
    home.add("b", &cell);
    home.ok("put a 1");
    home.ok("put b 1");
    (home, cell)
}

fn replace(name: &str, cell: &Cell) -> String {
    format!("cells replace {name} --cell={} --accept-loss", cell.url())
}

fn assemble(cells: &[&Cell]) -> Result<String, String> {
    command(&cells.iter().fold("cells assemble".to_owned(), |line, cell| format!("{line} --cell={}", cell.url())))
}
