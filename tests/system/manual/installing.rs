//! Installs three members and a fanout by the manual, on machines that are network namespaces. Then recovers
//! that cluster by the manual.

use std::path::Path;
use std::process::Command;

use tailwater_testkit::{command, left_out};
use tailwater_tests::{Kind, program};

use super::{read, root};

fn in_namespaces() -> Command {
    let mut unshare = command("unshare");
    unshare.args(["-rnmpf", "--kill-child", "--mount-proc"]);
    unshare
}

/// Runs a script in `folder`, and returns what it has printed. Returns `None` if this machine can't run it.
fn run(name: &str, folder: &Path) -> anyhow::Result<Option<String>> {
    let bridge = in_namespaces().args(["ip", "link", "add", "network", "type", "bridge"]).output();
    if !bridge.is_ok_and(|output| output.status.success()) {
        left_out("the commands of installing.md", "they need network namespaces and iproute2");
        return Ok(None);
    }
    let mut script = in_namespaces();
    script.arg(root().join("tests/system/manual").join(name)).arg(root()).arg(program(Kind::Tailwater)?);
    let output = script.current_dir(folder).output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    assert!(output.status.success(), "{printed}");
    Ok(Some(printed))
}

#[test]
fn members_installed_by_the_manual_refuse_a_client_on_the_peer_port() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let Some(printed) = run("installing.sh", folder.path())? else { return Ok(()) };
    assert_eq!(printed.matches("is healthy").count(), 3, "{printed}");
    for wanted in ["\nrefused\n", "└ f1", "greeting\nhello\n", "\"etcdserver\":"] {
        assert!(printed.contains(wanted), "{wanted:?} is missing:\n{printed}");
    }
    let log_of = |node| read(folder.path().join(node).join("log"));
    assert!(log_of("m1").contains("certificate signed by unknown authority"), "{}", log_of("m1"));
    for node in ["m1", "m2", "m3", "f1"] {
        let log = log_of(node);
        assert!(!log.contains("the peer URLs"), "{node} warns of its peer port:\n{log}");
    }
    Ok(())
}

/// The script itself checks the keys after each recovery.
#[test]
fn the_recovery_steps_work_in_the_shells_of_the_installation() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let Some(printed) = run("recovering.sh", folder.path())? else { return Ok(()) };
    for wanted in ["Revision 3 is the last before", "+ /app/colour", "~ /app/colour", "it raises the revision"] {
        assert!(printed.contains(wanted), "{wanted:?} is missing:\n{printed}");
    }
    assert!(!printed.contains("may be from another cluster"), "{printed}");
    Ok(())
}
