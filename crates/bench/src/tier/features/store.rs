//! Starts the servers of a shape, and fills them with keys and users.

use std::path::absolute;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_api::authpb::{Permission, permission};
use tailwater_api::etcdserverpb as pb;

use super::stopwatch::{self, Stopwatch};
use crate::connection::Connection;
use crate::load::{SCATTER, kv, prefix_end, value};
use crate::server::{COMMON_NAME, CONSENSUS_ONLY, Program, Running};
use crate::tier::Common;
use crate::tier::cluster::{Cluster, FANOUT};
use crate::tier::users::enable_auth;

/// The prefix of the keys that each store begins with.
pub(super) const DATA: &str = "/data/";
/// The prefix of the keys that rows write.
pub(super) const SCRATCH: &str = "/scratch/";
const VALUE_BYTES: usize = 256;
/// Number of concurrent calls while a store or a row is prepared.
const CALLS_TOGETHER: usize = 64;

/// The servers that a row runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Etcd,
    Member,
    /// A fanout, and a member that serves no clients.
    Fanout,
}

impl Shape {
    /// etcd comes first, because the others must give its counts.
    pub(super) const ALL: [Self; 3] = [Self::Etcd, Self::Member, Self::Fanout];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Member => "member",
            Self::Fanout => "fanout",
        }
    }
}

/// How the client proves who it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Login {
    None,
    Token,
    Jwt,
    Certificate,
}

/// The number of keys under [`DATA`], which the names of rows call n.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Size(pub(super) u64);

impl Size {
    pub(super) fn tenth(self) -> u64 {
        self.0.div_ceil(10)
    }

    pub(super) fn hundredth(self) -> u64 {
        self.0.div_ceil(100)
    }

    /// A hundredth, but few enough that a txn has room for one more operation.
    pub(super) fn operations(self) -> u64 {
        self.hundredth().min(127)
    }

    /// The revision at which each key had been written once.
    pub(super) fn old_revision(self) -> i64 {
        self.0.cast_signed() + 1
    }
}

/// Running servers with their keys, and a client's connection.
pub(super) struct Store {
    pub(super) shape: Shape,
    pub(super) program: Program,
    pub(super) cluster: Cluster,
    pub(super) connection: Connection,
    pub(super) cpu: Stopwatch,
}

impl Store {
    /// Writes each key under [`DATA`], and then those with even numbers again.
    pub(super) async fn start(
        common: &Common,
        shape: Shape,
        login: Login,
        size: Size,
        idle_share: f64,
    ) -> anyhow::Result<Self> {
        let (program, cluster) = start_servers(common, shape, login).await?;
        let connection = Connection::open(cluster.front(), &program.access().tls()).await?;
        let cpu = Stopwatch::Servers { processes: cluster.processes()?, idle_share };
        let mut store = Self { shape, program, cluster, connection, cpu };
        store.fill(DATA, size.0, 0).await?;
        ensure!(store.revision().await? == size.old_revision(), "the store did not begin at revision 1");
        store.update_half(size).await?;
        if login != Login::None {
            let others = (0..size.hundredth()).map(|number| key("/other/", number));
            let prefixes = others.chain([DATA.into(), SCRATCH.into()]);
            enable_auth(store.connection.clone(), vec![user()], prefixes.map(permission).collect()).await?;
        }
        if matches!(login, Login::Token | Login::Jwt) {
            store.connection = store.connection.clone().log_in(&user()).await?;
        }
        Ok(store)
    }

    /// Writes keys in a scattered order. A `lease` of 0 is none.
    pub(super) async fn fill(&self, prefix: &str, keys: u64, lease: i64) -> anyhow::Result<()> {
        let request = |number: u64| pb::PutRequest { lease, ..put(prefix, number * SCATTER % keys) };
        together(keys, |number| self.put(request(number))).await.map(drop)
    }

    pub(super) async fn update_half(&self, size: Size) -> anyhow::Result<()> {
        together(size.0.div_ceil(2), |number| self.put(put(DATA, 2 * number))).await.map(drop)
    }

    /// Returns the number of previous values in the answer.
    pub(super) async fn put(&self, request: pb::PutRequest) -> anyhow::Result<usize> {
        Ok(kv(&self.connection).put(request).await?.into_inner().prev_kv.iter().count())
    }

    pub(super) async fn revision(&self) -> anyhow::Result<i64> {
        let request = pb::RangeRequest { key: key(DATA, 0), ..Default::default() };
        let answer = kv(&self.connection).range(request).await?.into_inner();
        Ok(answer.header.context("a response has no header")?.revision)
    }
}

/// Returns the share of a core that the servers of a shape use while they are empty and idle.
pub(super) async fn idle_share(common: &Common, shape: Shape) -> anyhow::Result<f64> {
    let (_, cluster) = start_servers(common, shape, Login::None).await?;
    let share = stopwatch::idle_share(&cluster.processes()?).await?;
    cluster.stop().await?;
    Ok(share)
}

async fn start_servers(common: &Common, shape: Shape, login: Login) -> anyhow::Result<(Program, Cluster)> {
    // The paths must be absolute, because commands run in other directories.
    let mut program = match shape {
        Shape::Etcd => Program::etcd(absolute(common.etcd.as_ref().context("--etcd PATH is required")?)?),
        _ => Program::tailwater(absolute(common.tailwater.as_ref().context("--tailwater PATH is required")?)?),
    };
    let mut flags = vec!["--log-level=fatal".to_owned()];
    // A member reads the key for JWTs when it starts.
    let folder = tempfile::tempdir()?;
    match login {
        Login::None | Login::Token => {}
        Login::Jwt => {
            let file = folder.path().join("key.pem");
            let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            std::fs::write(&file, pair.serialize_pem())?;
            flags.push(format!("--auth-token=jwt,sign-method=ES256,ttl=1h,priv-key={}", file.display()));
        }
        Login::Certificate => {
            program = program.with_tls_for_a_user()?;
            flags.push(format!("--peer-cert-allowed-cn={COMMON_NAME}"));
        }
    }
    flags.extend((shape == Shape::Fanout).then(|| CONSENSUS_ONLY.to_owned()));
    let members = Running::start(&program, &common.data(), common.pin, &flags).await?;
    let mut cluster = Cluster { members, fanouts: Vec::new() };
    if shape == Shape::Fanout {
        cluster.add_together(common, &program, &[FANOUT]).await?;
    }
    Ok((program, cluster))
}

/// Returns the client's NAME:PASSWORD.
pub(super) fn user() -> String {
    format!("{COMMON_NAME}:password")
}

/// Returns the permission to read and write a prefix.
pub(super) fn permission(prefix: Bytes) -> Permission {
    let range_end = prefix_end(&prefix).into();
    Permission { perm_type: permission::Type::Readwrite.into(), key: prefix.into(), range_end }
}

pub(super) fn key(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}{number:08}").into()
}

pub(super) fn put(prefix: &str, number: u64) -> pb::PutRequest {
    pb::PutRequest { key: key(prefix, number), value: value(VALUE_BYTES, number), ..Default::default() }
}

/// Makes a call for each number below `count`, several at a time, and returns the results in order.
pub(super) async fn together<T, F>(count: u64, call: impl Fn(u64) -> F) -> anyhow::Result<Vec<T>>
where
    F: Future<Output = anyhow::Result<T>>,
{
    stream::iter(0..count).map(call).buffered(CALLS_TOGETHER).try_collect().await
}
