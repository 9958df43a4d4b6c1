//! Restores a snapshot with default flags while a real kube-apiserver keeps running.

use anyhow::ensure;
use tailwater_testkit::{command, free_port, left_out, tool};
use tailwater_tests::{Kind, program};

use super::root;

/// The script itself checks what the client has after each restore.
#[test]
fn a_watch_follows_two_restores_of_one_snapshot_with_kubernetes() -> anyhow::Result<()> {
    let Ok(server) = tool("kube-apiserver") else {
        left_out(
            "restores under kube-apiserver",
            "it needs the program, which `make test ONLY=with_kubernetes` installs",
        );
        return Ok(());
    };
    let (folder, ports) = (tempfile::tempdir()?, [(); 3].map(|()| free_port().to_string()));
    let mut script = command("python3");
    script.arg(root().join("tests/system/manual/restoring.py")).args([program(Kind::Tailwater)?, server]).args(ports);
    let output = script.current_dir(folder.path()).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
