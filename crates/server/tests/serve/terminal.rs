//! Runs the program in a terminal, emulated by `script` from util-linux.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{ChildStdin, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tailwater_testkit::{PATIENCE, Process, free_port, lacks};

use crate::support::{get, serve_flags};

/// A program running in its own terminal. It is killed on drop.
pub(crate) struct Terminal {
    script: Process,
    keyboard: ChildStdin,
    screen: Arc<Mutex<String>>,
    reader: Option<JoinHandle<()>>,
}

impl Terminal {
    pub(crate) fn start(program: &Path, arguments: &[String], variables: &[(&str, &str)]) -> Self {
        let line = std::iter::once(program.display().to_string()).chain(arguments.iter().cloned());
        let line: Vec<String> = line.map(|word| format!("'{word}'")).collect();
        let mut command = tailwater_testkit::command("script");
        command.args(["--quiet", "--flush", "--return", "--command", &format!("exec {}", line.join(" ")), "/dev/null"]);
        command.env("SHELL", "/bin/sh").env("TERM", "xterm").env_remove("NO_COLOR").envs(variables.iter().copied());
        let mut script = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped())).unwrap();
        let (keyboard, mut output) = (script.stdin.take().unwrap(), script.stdout.take().unwrap());
        let screen = Arc::new(Mutex::new(String::new()));
        let shown = screen.clone();
        let reader = std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut buffer) {
                shown.lock().unwrap().push_str(&String::from_utf8_lossy(&buffer[..count]));
            }
        });
        Self { script, keyboard, screen, reader: Some(reader) }
    }

    /// Returns the screen once it contains `text`.
    pub(crate) fn wait_for(&self, text: &str) -> String {
        let begun = Instant::now();
        loop {
            let shown = self.screen.lock().unwrap().clone();
            if shown.contains(text) {
                return shown;
            }
            assert!(begun.elapsed() < PATIENCE, "no {text:?} in {shown}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Types `keys` once the screen shows `question`.
    pub(crate) fn answer(&mut self, question: &str, keys: &str) {
        self.wait_for(question);
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Presses Ctrl-C, and returns the exit code and the final screen contents.
    fn interrupt(mut self) -> (Option<i32>, String) {
        self.keyboard.write_all(b"\x03").unwrap();
        self.end()
    }

    /// Waits for the program to exit.
    pub(crate) fn end(&mut self) -> (Option<i32>, String) {
        let code = self.script.wait_for_exit().unwrap().code();
        self.reader.take().unwrap().join().unwrap();
        (code, self.screen.lock().unwrap().clone())
    }
}

#[test]
fn a_person_sees_a_readable_log_and_what_to_try() {
    if lacks("script", "the tests in a terminal") {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    for (variables, has_colours) in [(&[][..], true), (&[("NO_COLOR", "1")], false)] {
        let port = free_port();
        let arguments = serve_flags(port, &home.path().join("data"));
        let terminal = Terminal::start(Path::new(env!("CARGO_BIN_EXE_tailwater")), &arguments, variables);
        let shown = terminal.wait_for(" greeting hello");
        let url = format!("http://127.0.0.1:{port}");
        for part in [&url, &format!("{url}/ui"), "Ctrl-C", &format!("tailwater put --endpoints={url} greeting hello")] {
            assert!(shown.contains(part), "{part}: {shown}");
        }
        assert!(shown.contains("ready to serve client requests") && !shown.contains("{\"level\""), "{shown}");
        assert_eq!(shown.contains('\x1b'), has_colours, "{shown:?}");
        let (code, shown) = terminal.interrupt();
        assert_eq!(code, Some(0), "{shown}");
        assert!(shown.contains("server stopped"), "{shown}");
    }
}

#[test]
fn terminal_gets_json_when_requested_or_run_as_etcd() {
    if lacks("script", "the tests in a terminal") {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let etcd = home.path().join("etcd");
    symlink(env!("CARGO_BIN_EXE_tailwater"), &etcd).unwrap();
    for (is_etcd, variables) in [(false, &[("TAILWATER_LOG_FORMAT", "json")][..]), (true, &[])] {
        let port = free_port();
        let mut arguments = serve_flags(port, &home.path().join("data"));
        let mut program = Path::new(env!("CARGO_BIN_EXE_tailwater"));
        if is_etcd {
            program = &etcd;
            arguments.remove(0);
            arguments.push(format!("--initial-cluster=default={}", arguments[4].split_once('=').unwrap().1));
        }
        let terminal = Terminal::start(program, &arguments, variables);
        terminal.wait_for("ready to serve client requests");
        assert_eq!(get(port, "/health").status, 200);
        let (_, shown) = terminal.interrupt();
        for line in shown.trim_start_matches("^C").lines() {
            let line = line.trim_start_matches("^C");
            assert!(serde_json::from_str::<serde_json::Value>(line).is_ok(), "{line:?} in {shown}");
        }
    }
}

#[test]
fn an_error_at_a_terminal_is_one_plain_sentence() {
    if lacks("script", "the tests in a terminal") {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("raft"), "").unwrap();
    let arguments = serve_flags(free_port(), home.path());
    let mut terminal = Terminal::start(Path::new(env!("CARGO_BIN_EXE_tailwater")), &arguments, &[]);
    let (code, shown) = terminal.end();
    assert_eq!(code, Some(1), "{shown}");
    let last = shown.lines().last().unwrap();
    assert!(last.starts_with(&format!("error: data directory {} contains ", home.path().display())), "{shown}");
}
