//! Peer certificates that expire unnoticed.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::time_limit;
use tailwater_tests::cluster::{Cluster, Setup};
use tailwater_tests::{Kind, WallClock};

use crate::cluster::history::Action;
use crate::cluster::membership;
use crate::cluster::run::turn_alone;
use crate::cluster::workload::ask;

const DAY: Duration = Duration::from_secs(86_400);
/// How long a write through one member may be refused.
const REFUSED_MAX: Duration = Duration::from_secs(20);

/// A certificate authority, and the certificate that all members share.
struct Certificates {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Certificates {
    fn new(dir: &Path) -> anyhow::Result<Self> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate()?;
        std::fs::write(dir.join("ca.pem"), params.self_signed(&key)?.pem())?;
        Ok(Self { dir: dir.to_owned(), issuer: Issuer::new(params, key) })
    }

    /// Replaces the certificate with one that is valid from yesterday until `days` days from now.
    fn renew(&self, days: u32) -> anyhow::Result<()> {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()])?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = (SystemTime::now() - DAY).into();
        params.not_after = (SystemTime::now() + DAY * days).into();
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.issuer)?;
        for (file, text) in [("key.pem", key.serialize_pem()), ("cert.pem", cert.pem())] {
            std::fs::write(self.dir.join("new"), text)?;
            std::fs::rename(self.dir.join("new"), self.dir.join(file))?;
        }
        Ok(())
    }

    fn flags(&self) -> Vec<String> {
        let flag = |name: &str, file: &str| format!("--peer-{name}={}", self.dir.join(file).display());
        let files = [("cert-file", "cert.pem"), ("key-file", "key.pem"), ("trusted-ca-file", "ca.pem")];
        let files = files.into_iter().map(|(name, file)| flag(name, file));
        files.chain(["--peer-client-cert-auth".to_owned()]).collect()
    }
}

/// Writes through each member.
async fn write_everywhere(cluster: &Cluster) -> anyhow::Result<()> {
    for slot in 0..cluster.size() {
        let begin = tokio::time::Instant::now();
        let (action, keys) = (Action::Put { value: String::new() }, ["key".to_owned()]);
        while let Err(error) = ask(cluster.channel(slot)?, &action, &keys).await {
            if begin.elapsed() > time_limit(REFUSED_MAX) {
                return Err(error.context(format!("no write goes through member {slot} for {:?}", begin.elapsed())));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// Transfers leadership to another member and returns its slot.
async fn change_leader(cluster: &mut Cluster) -> anyhow::Result<usize> {
    let begin = tokio::time::Instant::now();
    loop {
        let leader = cluster.leader().await?;
        let successor = (leader + 1) % cluster.size();
        let target_id = membership::id(cluster, successor).await?;
        let mut client = pb::maintenance_client::MaintenanceClient::new(cluster.channel(leader)?);
        // On a busy machine the successor may be too far behind at first.
        match client.move_leader(pb::MoveLeaderRequest { target_id }).await {
            Ok(_) => return Ok(successor),
            Err(status) if begin.elapsed() > time_limit(REFUSED_MAX) => return Err(status.into()),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn scenario(mut setup: Setup) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let certificates = Certificates::new(dir.path())?;
    certificates.renew(1)?;
    setup.secure_peers = true;
    setup.flags.extend(certificates.flags());
    let mut cluster = Cluster::new(setup).await?;
    let clocks = (0..cluster.size()).map(|_| WallClock::ahead_by(0)).collect::<anyhow::Result<Vec<_>>>()?;
    for (slot, clock) in clocks.iter().enumerate() {
        cluster.set_environment(slot, clock.environment());
    }
    cluster.heal().await?;
    write_everywhere(&cluster).await?;
    // Three days later.
    clocks.iter().try_for_each(|clock| clock.set(3 * 86_400))?;
    let leader = change_leader(&mut cluster).await?;
    write_everywhere(&cluster).await.context("the certificate has expired, and another member leads")?;
    let is_refused = (0..cluster.size()).any(|slot| cluster.log(slot).contains("expired"));
    anyhow::ensure!(is_refused, "no member has refused a new connection: the test tests nothing");

    certificates.renew(9)?;
    cluster.kill(leader)?;
    cluster.restart(leader).await.context("with a new certificate")?;
    change_leader(&mut cluster).await?;
    write_everywhere(&cluster).await.context("the certificate was renewed, and another member leads")?;
    cluster.finish();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_writes_survive_a_leader_change_after_peer_certificates_expire() {
    // Run alone: handshakes time out after a second, which can happen while another cluster is running.
    let Some((_turn, setup)) = turn_alone("expired certificates", 3).await else { return };
    if setup.kind == Kind::Etcd {
        // etcd reads the time without the C library, so its clock can't be faked.
        return;
    }
    if let Err(error) = scenario(setup).await {
        panic!("{error:?}");
    }
}
