//! Lease expiry: which keys are deleted, in which order, and what lease calls return afterwards.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::bail;
use tailwater_api::etcdserverpb as pb;

use crate::differential::operation::Operation;
use crate::differential::run::Run;

/// A lease that outlives the test.
const LASTING: pb::LeaseGrantRequest = pb::LeaseGrantRequest { id: 3, ttl: 600 };
/// The leases that expire, each with the keys and leases of the puts that follow its grant. A key's last put wins, and
/// lease 0 detaches the key.
const ROUNDS: [(i64, &[(&str, i64)]); 2] = [
    (1, &[("w", 1), ("b", 1), ("k", 3), ("g", 1), ("k", 1), ("g", 0), ("y", 3)]),
    (2, &[("y", 2), ("w", 2), ("w", 3)]),
];
/// The puts must be made before their lease expires. If they take longer, the test starts again with the next TTL.
const TTLS_SECONDS: [u8; 3] = [2, 8, 32];

/// Lets leases expire on both endpoints and compares everything.
///
/// # Errors
/// A [`crate::differential::run::Difference`], or the error that aborted the run.
pub(crate) async fn run(reference: &str, subject: &str) -> anyhow::Result<()> {
    for ttl in TTLS_SECONDS {
        if attempt(Run::start(reference, subject).await?, ttl).await? {
            return Ok(());
        }
    }
    bail!("a few puts took longer than each of {TTLS_SECONDS:?} seconds")
}

/// Returns `false` if a lease may have expired before it had all its keys.
async fn attempt(mut run: Run, ttl_seconds: u8) -> anyhow::Result<bool> {
    run.step(0, &Operation::Grant(LASTING)).await?;
    for (id, puts) in ROUNDS {
        let begun = Instant::now();
        let prepared = prepare(&mut run, pb::LeaseGrantRequest { id, ttl: ttl_seconds.into() }, puts).await;
        if begun.elapsed() >= Duration::from_secs(ttl_seconds.into()) {
            return Ok(false);
        }
        prepared?;
        compare_expiry(&mut run, id).await?;
    }
    run.settle().await?;
    Ok(true)
}

/// Grants a lease, makes the puts, and then allows the revision that the lease's expiry will create.
async fn prepare(run: &mut Run, grant: pb::LeaseGrantRequest, puts: &[(&'static str, i64)]) -> anyhow::Result<()> {
    run.step(0, &Operation::Grant(grant)).await?;
    for &(key, lease) in puts {
        let put = pb::PutRequest { key: key.into(), value: "v".into(), lease, ..Default::default() };
        run.step(0, &Operation::Put(put)).await?;
    }
    run.settle().await?;
    run.at.current += 1;
    for side in [&run.reference, &run.subject] {
        side.bound.store(run.at.current, Ordering::SeqCst);
    }
    Ok(())
}

/// Waits for the events of the expiry, and compares them and the answers after it.
async fn compare_expiry(run: &mut Run, id: i64) -> anyhow::Result<()> {
    run.settle().await?;
    for operation in [
        Operation::TimeToLive { id, keys: true },
        Operation::KeepAlive(id),
        Operation::Revoke(id),
        Operation::Leases,
        Operation::Range(pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }),
    ] {
        run.step(1, &operation).await?;
    }
    Ok(())
}
