//! Runs a quiet client beside one that misbehaves. They are two users.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use tailwater_api::etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;

use super::Common;
use super::figures::{Figures, verdict};
use super::puts::Target;
use super::stack::{Node, Role, Stack};
use crate::connection::{Access, Connection};
use crate::server::{BEFORE, Program};

const PATIENCE: Duration = Duration::from_secs(7);
/// After this long, `tailwater top` no longer shows the client that filled the store.
const FORGOTTEN_SECONDS: u64 = 12;
const COLUMNS: [&str; 4] = ["errors", "slowest txn, ms", "slowest login and list, ms", "servers' CPU, s"];
const PATHS: [&str; 3] = ["direct", "fanout", "gateway"];
/// The leaked connections come from this address, and would take all of these descriptors.
const LEAKER: [u8; 4] = [127, 0, 0, 2];
const DESCRIPTORS: usize = 1024;

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// An earlier tailwater binary, to compare with.
    #[arg(long)]
    before: Option<PathBuf>,
    /// What the neighbour does.
    #[arg(long, value_delimiter = ',', default_value = "writers,lists,stalled,logins,leaks")]
    noise: Vec<Noise>,
    /// Where both clients connect. etcd has only "direct".
    #[arg(long, value_delimiter = ',', value_parser = PATHS, default_values = PATHS)]
    paths: Vec<String>,
    /// The length of each run.
    #[arg(long, default_value_t = 6)]
    seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Noise {
    /// 200 loops of puts of 1 MiB.
    Writers,
    /// 40 loops of lists of 16 MiB.
    Lists,
    /// Lists that fill the memory, and are never read.
    Stalled,
    /// 100 loops of logins, half of them with a wrong password.
    Logins,
    /// Idle connections.
    Leaks,
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { common, before, noise, paths, seconds } = arguments;
    common.begin()?;
    let (tool, mut figures) =
        (common.tailwater.as_ref().context("name the server: --tailwater PATH")?, Figures::default());
    let programs = [common.programs()?, before.map(Program::before).into_iter().collect()].concat();
    for (&noise, path) in noise.iter().flat_map(|noise| paths.iter().map(move |path| (noise, path))) {
        for program in programs.iter().filter(|program| program.subcommand.is_some() || path == PATHS[0]) {
            let stack = Stack::new(&common, program, false)?;
            let nodes = start(&stack, path, tool).await?;
            let has_top = program.subcommand.is_some() && program.name != BEFORE;
            sleep(Duration::from_secs(if has_top { FORGOTTEN_SECONDS.saturating_sub(seconds) } else { 0 })).await;
            let (values, top) = measure(&nodes, noise, Duration::from_secs(seconds), tool).await?;
            let scenario = format!("{noise:?}, {path}").to_lowercase();
            eprintln!("{}, {scenario}: {values:.1?}", program.name);
            COLUMNS
                .into_iter()
                .zip(values)
                .for_each(|(column, value)| figures.add(program.name, &scenario, column, value));
            if has_top {
                let first =
                    top.lines().nth(1).unwrap_or_default().split_whitespace().take(2).collect::<Vec<_>>().join(" ");
                let is_found = first == if noise == Noise::Leaks { "127.0.0.2 -" } else { "127.0.0.1 noisy" };
                println!(
                    "{}: {scenario}: {} errors, and top begins with {first}",
                    verdict(is_found && values[0] == 0.0),
                    values[0]
                );
            }
        }
    }
    figures.print(&COLUMNS);
    Ok(())
}

/// Returns the nodes, beginning with the one for clients.
async fn start(stack: &Stack, path: &str, tool: &Path) -> anyhow::Result<Vec<Node>> {
    let mut nodes = vec![stack.start(Role::Member, false).await?];
    if path != PATHS[0] {
        nodes.push(stack.start(Role::Fanout(&nodes[0]), false).await?);
    }
    if path == PATHS[2] {
        nodes.push(stack.start(Role::Gateway(&nodes[0]), false).await?);
    }
    nodes.reverse();
    for (prefix, keys) in [("/noisy/", 1024), ("/quiet/", 64)] {
        Target { endpoint: nodes[0].url.clone(), prefix, keys, value_bytes: 16 << 10 }.fill(keys).await?;
    }
    for user in ["root", "noisy", "quiet"] {
        command(tool, &nodes[0], &format!("user add {user}:p")).await?;
        command(tool, &nodes[0], &format!("user grant-role {user} root")).await?;
    }
    command(tool, &nodes[0], "auth enable").await?;
    Ok(nodes)
}

async fn command(tool: &Path, node: &Node, line: &str) -> anyhow::Result<String> {
    let output = Command::new(tool)
        .args(line.split(' '))
        .arg(format!("--endpoints={}", node.url))
        .kill_on_drop(true)
        .output()
        .await?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the figures, and what `tailwater top` printed at the end.
async fn measure(nodes: &[Node], noise: Noise, length: Duration, tool: &Path) -> anyhow::Result<([f64; 4], String)> {
    let (url, cpu) = (&nodes[0].url, || nodes.iter().map(Node::cpu_seconds).sum::<anyhow::Result<f64>>());
    let limit =
        [format!("--pid={}", nodes[0].child.id().context("the server has ended")?), format!("--nofile={DESCRIPTORS}")];
    ensure!(Command::new("prlimit").args(limit).status().await?.success(), "prlimit has failed");
    let (kept, cpu_before) = (KvClient::new(connect(url, "quiet", 1).await?.remove(0)), cpu()?);
    // A thread of its own keeps the neighbour from delaying the quiet client in this process.
    let ((stop, stopped), target) = (tokio::sync::oneshot::channel::<()>(), url.clone());
    let neighbour = std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            tokio::select! {
                failed = misbehave(&target, noise) => failed,
                _ = stopped => Ok(()),
            }
        })
    });
    let put = pb::request_op::Request::RequestPut(pb::PutRequest {
        key: "/lease".into(),
        value: vec![1; 500].into(),
        ..Default::default()
    });
    let txn = pb::TxnRequest { success: vec![pb::RequestOp { request: Some(put) }], ..Default::default() };
    let (txns, lists) = tokio::join!(
        repeat(length, 50, async || Ok(kept.clone().txn(txn.clone()).await.map(drop)?)),
        repeat(length, 1000, async || {
            Ok(KvClient::new(connect(url, "quiet", 1).await?.remove(0)).range(list("/quiet", 0)).await.map(drop)?)
        }),
    );
    let figures = [txns.0 + lists.0, txns.1, lists.1, cpu()? - cpu_before];
    let top = timeout(PATIENCE / 2, command(tool, &nodes[0], "top --user=root:p")).await;
    drop(stop);
    neighbour.join().expect("the neighbour doesn't panic")?;
    Ok((figures, top.ok().and_then(Result::ok).unwrap_or_default()))
}

/// Returns the number of errors, and the longest time in milliseconds.
async fn repeat(length: Duration, pause_ms: u64, call: impl AsyncFn() -> anyhow::Result<()>) -> (f64, f64) {
    let (end, mut errors, mut slowest) = (Instant::now() + length, 0.0, Duration::ZERO);
    while Instant::now() < end {
        let began = Instant::now();
        if let Err(error) = async { timeout(PATIENCE, call()).await? }.await {
            eprintln!("the quiet client got: {error:#}");
            errors += 1.0;
        }
        slowest = slowest.max(began.elapsed());
        sleep(Duration::from_millis(pause_ms)).await;
    }
    (errors, slowest.as_secs_f64() * 1000.0)
}

async fn misbehave(url: &str, noise: Noise) -> anyhow::Result<()> {
    let connections = connect(url, "noisy", if noise == Noise::Leaks { 0 } else { 20 }).await?;
    let value: Bytes = (0..1_u32 << 18).flat_map(|at| at.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let once = async |number: usize| -> anyhow::Result<()> {
        let connection = || connections[number % connections.len()].clone();
        match noise {
            Noise::Writers => {
                let put = pb::PutRequest {
                    key: format!("/flood/{number}").into(),
                    value: value.clone(),
                    ..Default::default()
                };
                KvClient::new(connection()).put(put).await?;
            }
            Noise::Lists => {
                drop(KvClient::new(connection()).max_decoding_message_size(usize::MAX).range(list("/noisy", 0)).await?)
            }
            Noise::Stalled => {
                // Smaller lists fill what the large ones leave.
                let request = prost::Message::encode_to_vec(&list("/noisy", if number < 20 { 0 } else { 32 }));
                let (mut grpc, path) = (Grpc::new(connections[0].clone()), "/etcdserverpb.KV/Range".parse()?);
                sleep(Duration::from_millis(10 * number as u64)).await;
                grpc.ready().await?;
                let _unread = grpc
                    .server_streaming(tonic::Request::new(request.into()), path, tailwater_api::grpc::Encoded)
                    .await?;
                return std::future::pending().await;
            }
            Noise::Logins => {
                let login =
                    pb::AuthenticateRequest { name: "noisy".into(), password: ["p", "wrong"][number % 2].into() };
                AuthClient::new(connection()).authenticate(login).await?;
            }
            Noise::Leaks => {
                let socket = tokio::net::TcpSocket::new_v4()?;
                socket.bind(SocketAddr::from((LEAKER, 0)))?;
                let mut leaked = socket.connect(url.trim_start_matches("http://").parse()?).await?;
                leaked.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
                tokio::io::copy(&mut leaked, &mut tokio::io::sink()).await?;
                sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    };
    let loops = match noise {
        Noise::Writers => 200,
        Noise::Lists => 40,
        Noise::Stalled => 60,
        Noise::Logins => 100,
        Noise::Leaks => DESCRIPTORS,
    };
    let again = async |number| loop {
        if once(number).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    join_all((0..loops).map(again)).await;
    Ok(())
}

async fn connect(url: &str, user: &str, count: usize) -> anyhow::Result<Vec<Connection>> {
    Access::as_user(format!("{user}:p")).connect(&[url.to_owned()], count).await
}

fn list(folder: &str, limit: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: format!("{folder}/").into(),
        range_end: format!("{folder}0").into(),
        limit,
        ..Default::default()
    }
}
