//! Runs the `sh` blocks of a page, each in a terminal of its own, as a reader does.
//!
//! If a plain block follows, the commands must print its lines in order, where `…` stands for anything.
//! They may keep running until the text says "Ctrl-C". Other blocks must end with success.
//! Within a block, the lines after [`ANOTHER_TERMINAL`] run once those before it have started a server.

use std::fs::File;
use std::io::{PipeWriter, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use regex::Regex;
use tailwater_testkit::{PATIENCE, Process, lacks, left_out, reserve_dev_ports};
use tailwater_tests::{Kind, program};

use super::{read, root};

/// The program is built already, and the quick tests run on their own.
const PRELUDE: &str =
    r#"make() { command make -o quick -o prepare-quick-tests $([ "$1" != test ] || echo --dry-run) "$@"; }"#;
const ISOLATED: &str = "MANUAL_HAS_OWN_NETWORK";
const UNSHARE: [&str; 5] = ["-rn", "sh", "-c", r#"ip link set lo up && exec "$@""#, "-"];
/// The ports that the pages name or imply.
const PORTS: [u16; 5] = [2379, 2380, 3379, 12379, 13379];
const TEST: &str = "the commands of the README and the start page";

const ANOTHER_TERMINAL: &str = "# In another terminal:\n";
const CTRL_C: &[u8] = b"\x03";

/// A shell in a pseudo-terminal, which `script` provides.
struct Terminal {
    process: Process,
    keyboard: PipeWriter,
}

impl Drop for Terminal {
    fn drop(&mut self) {
        drop(self.keyboard.write_all(CTRL_C));
        drop(self.process.wait_for_exit());
    }
}

fn run(script: &str, expected: Option<&str>, folder: &Path) -> anyhow::Result<Terminal> {
    let output = tempfile::NamedTempFile::new()?;
    let (input, keyboard) = std::io::pipe()?;
    let mut shell = tailwater_testkit::command("script");
    shell.args(["-qefc", r#"exec bash -ec "$BLOCK""#, "/dev/null"]).current_dir(folder).env_clear().stdin(input);
    shell.env("BLOCK", format!("{PRELUDE}\n{script}")).env("NO_COLOR", "1");
    shell.env("PATH", format!("{}/target/quick:{}", folder.display(), std::env::var("PATH")?)).env("TMPDIR", folder);
    shell.env("ROCKSDB_LIB_DIR", folder).stdout(File::create(&output)?);
    let mut terminal = Terminal { process: Process::spawn(&mut shell)?, keyboard };
    let words = expected.unwrap_or_default().split_whitespace().map(regex::escape).collect::<Vec<_>>().join(r"\s*");
    let (pattern, began) = (Regex::new(&words.replace('…', "(?s:.*)"))?, Instant::now());
    loop {
        let (status, printed) = (terminal.process.exit_status(), read(&output));
        if status.map_or(expected.is_some(), |status| status.success()) && pattern.is_match(&printed) {
            return Ok(terminal);
        }
        ensure!(status.is_none() && began.elapsed() < PATIENCE, "{script}ended with {status:?} after:\n{printed}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns how many blocks have run.
fn follow(page: &str) -> anyhow::Result<usize> {
    let folder = tempfile::tempdir()?;
    std::fs::create_dir_all(folder.path().join("target/quick"))?;
    std::os::unix::fs::symlink(program(Kind::Tailwater)?, folder.path().join("target/quick/tailwater"))?;
    std::fs::copy(root().join("Makefile"), folder.path().join("Makefile"))?;
    let (page, mut terminals, mut blocks) = (read(page), Vec::new(), 0);
    let parts: Vec<&str> = page.split("```").collect();
    for (at, part) in parts.iter().enumerate() {
        if at % 2 == 0 && part.contains("Ctrl-C") {
            while terminals.pop().is_some() {}
        } else if let Some(mut script) = part.strip_prefix("sh\n") {
            if let Some((server, client)) = script.split_once(ANOTHER_TERMINAL) {
                terminals.push(run(server, Some("tailwater is ready"), folder.path())?);
                blocks += 1;
                script = client;
            }
            let expected = parts.get(at + 2).copied().filter(|_| parts[at + 1].trim().is_empty());
            terminals.push(run(script, expected, folder.path())?);
            blocks += 1;
        }
    }
    Ok(blocks)
}

#[test]
fn the_readme_and_the_start_page_work() -> anyhow::Result<()> {
    if lacks("script", TEST) {
        return Ok(());
    }
    // The pages use the default ports, so the test takes a network namespace where it may.
    let may =
        || tailwater_testkit::command("unshare").args(UNSHARE).arg("true").output().is_ok_and(|it| it.status.success());
    if std::env::var_os(ISOLATED).is_none() && may() {
        let mut again = tailwater_testkit::command("unshare");
        again.args(UNSHARE).arg(std::env::current_exe()?).arg("manual::commands::").env(ISOLATED, "1");
        ensure!(again.status()?.success(), "it failed in the namespace");
        return Ok(());
    }
    let _ports = reserve_dev_ports();
    if let Some(port) = PORTS.into_iter().find(|port| TcpListener::bind(("127.0.0.1", *port)).is_err()) {
        left_out(TEST, &format!("port {port} is taken, and a network of its own needs user namespaces and iproute2"));
        return Ok(());
    }
    for page in ["README.md", "docs/start/README.md"] {
        ensure!(follow(page)? >= 4, "{page} has too few commands");
    }
    Ok(())
}
