//! Runs the `sh` blocks of a page, each in a terminal of its own, as a reader does.
//!
//! If a plain block follows, the commands must print its lines in order, where `…` stands for anything.
//! They may keep running until the text says "Ctrl-C". Other blocks must end with success.
//! Within a block, the lines after [`ANOTHER_TERMINAL`] run once those before it have started a server.

use std::fs::File;
use std::io::{PipeWriter, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::ensure;
use regex::Regex;
use tailwater_testkit::{PATIENCE, Process, lacks, left_out, reserve_dev_ports, tool};
use tailwater_tests::{Kind, program};

use super::{read, root};

/// The programs are built and installed already, and the quick tests run on their own.
const PRELUDE: &str = r#"
    make() { command make -o quick -o prepare-quick-tests $([ "$1" != test ] || echo --dry-run) "$@"; }
    micromamba() { :; }"#;
const ISOLATED: &str = "MANUAL_HAS_OWN_NETWORK";
const UNSHARE: [&str; 5] = ["-rn", "sh", "-c", r#"ip link set lo up && exec "$@""#, "-"];
/// The ports that the pages name or imply.
const PORTS: [u16; 9] = [2379, 2380, 3379, 5379, 5380, 6443, 7379, 12379, 13379];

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

/// Runs the blocks of `page`, with `tools` on the PATH beside `tailwater`. Returns how many have run.
fn follow(page: &str, tools: &[PathBuf]) -> anyhow::Result<usize> {
    let folder = tempfile::tempdir()?;
    let programs = folder.path().join("target/quick");
    std::fs::create_dir_all(&programs)?;
    symlink(program(Kind::Tailwater)?, programs.join("tailwater"))?;
    for tool in tools {
        symlink(tool, programs.join(tool.file_name().expect("a program has a name")))?;
    }
    std::fs::copy(root().join("Makefile"), folder.path().join("Makefile"))?;
    let (mut terminals, mut blocks) = (Vec::new(), 0);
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

/// Follows each page, for the test with this name. The pages use fixed ports, so where it may, the test runs itself
/// again in a network namespace.
fn follow_all(test: &str, pages: &[&str], tools: &[PathBuf]) -> anyhow::Result<()> {
    if lacks("script", test) {
        return Ok(());
    }
    let may =
        || tailwater_testkit::command("unshare").args(UNSHARE).arg("true").output().is_ok_and(|it| it.status.success());
    if std::env::var_os(ISOLATED).is_none() && may() {
        let mut again = tailwater_testkit::command("unshare");
        again.args(UNSHARE).arg(std::env::current_exe()?).arg(test).env(ISOLATED, "1");
        let output = again.output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success() && printed.contains(" 1 passed"), "it failed in the namespace:\n{printed}");
        return Ok(());
    }
    let _ports = reserve_dev_ports();
    if let Some(port) = PORTS.into_iter().find(|port| TcpListener::bind(("127.0.0.1", *port)).is_err()) {
        left_out(test, &format!("port {port} is taken, and a network of its own needs user namespaces and iproute2"));
        return Ok(());
    }
    for page in pages {
        ensure!(follow(page, tools)? >= 4, "this page has too few commands:\n{page}");
    }
    Ok(())
}

#[test]
fn the_readme_and_the_start_page_work() -> anyhow::Result<()> {
    follow_all("the_readme_and_the_start_page_work", &[&read("README.md"), &read("docs/start/README.md")], &[])
}

#[test]
fn the_steps_for_a_relay_work() -> anyhow::Result<()> {
    let page = read("docs/operating/fanouts.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Relays\n")).expect("the page has it");
    follow_all("the_steps_for_a_relay_work", &[section], &[])
}

#[test]
fn the_page_for_the_api_server_works_with_kubernetes() -> anyhow::Result<()> {
    let test = "the_page_for_the_api_server_works_with_kubernetes";
    let (Ok(server), Ok(client)) = (tool("kube-apiserver"), tool("kubectl")) else {
        left_out(test, "it needs kube-apiserver and kubectl, which `make test ONLY=with_kubernetes` installs");
        return Ok(());
    };
    follow_all(test, &[&read("docs/start/kube-apiserver.md")], &[server, client])
}
