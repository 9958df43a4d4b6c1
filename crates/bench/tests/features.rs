//! Runs a few rows of `tailwater-bench features` on tiny stores. No timing is checked.

use tailwater_testkit::{built, command, left_out, tool};

/// The command fails if a member or a fanout gives another count than etcd.
#[test]
fn all_shapes_give_the_counts_of_etcd() -> anyhow::Result<()> {
    let (Ok(tailwater), Ok(etcd)) = (built("tailwater"), tool("etcd")) else {
        left_out("features", "it needs tailwater and etcd: run `make quick reference`, or set TAILWATER and ETCD");
        return Ok(());
    };
    let counts = [("range/old list", 20), ("range/changed since", 10), ("watch/catch up on a prefix", 30)];
    let mut bench = command(built("tailwater-bench")?);
    bench.args(["features", "--sizes=20", "--rounds=1", "--rows", &counts.map(|(row, _)| row).join(",")]);
    let output = bench.arg("--tailwater").arg(tailwater).arg("--etcd").arg(etcd).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let table = String::from_utf8(output.stdout)?;
    for (row, count) in counts {
        assert!(table.contains(&format!("| {row} | 20 | {count} |")), "{table}");
    }
    Ok(())
}
