//! The least that a delivery can cost: one thread that writes each message to the sockets of its readers.
//!
//! The server has no HTTP/2, keeps no data, and waits for a slow reader. Its first connections are the readers, and the
//! next one is the writer. Every message has the same size, and every reader gets all of them.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::Load;
use crate::meter::Meter;
use crate::tier::cluster::on_servers_cpu;

/// The most bytes that the server passes on in one write.
const BUFFER_BYTES: usize = 1 << 20;

/// Arguments of `tailwater-bench bare`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    /// Number of readers to wait for.
    #[arg(long)]
    readers: usize,
}

/// Prints its address, then serves until the process is killed or a connection fails.
#[expect(clippy::print_stdout, reason = "the parent process reads it")]
pub(crate) fn serve(arguments: &Arguments) -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    let mut readers = Vec::new();
    for reader in listener.incoming().take(arguments.readers) {
        let mut reader = reader?;
        reader.set_nodelay(true)?;
        // This byte tells the reader that it has been accepted.
        reader.write_all(&[0])?;
        readers.push(reader);
    }
    let (mut writer, _) = listener.accept()?;
    let mut buffer = vec![0; BUFFER_BYTES];
    // Messages that wait together leave in one write.
    while let bytes @ 1.. = writer.read(&mut buffer)? {
        for reader in &mut readers {
            reader.write_all(&buffer[..bytes])?;
        }
    }
    Ok(())
}

/// Starts the server and runs `load` on it. Returns the server's CPU seconds for each delivery.
pub(super) async fn measure(load: &Load, seconds: u64, pin: bool) -> anyhow::Result<f64> {
    let mut command = on_servers_cpu(&std::env::current_exe()?, pin);
    command.args(["bare", &format!("--readers={}", load.readers)]).stdout(Stdio::piped()).kill_on_drop(true);
    let mut server = command.spawn()?;
    let mut lines = BufReader::new(server.stdout.take().context("the bare server has no output")?).lines();
    let address: SocketAddr = lines.next_line().await?.context("the bare server didn't start")?.parse()?;

    let messages = load.rate * seconds;
    let mut readers = JoinSet::new();
    for _ in 0..load.readers {
        let mut reader = TcpStream::connect(address).await?;
        reader.read_u8().await?;
        readers.spawn(read(reader, messages, load.value_bytes));
    }
    let mut writer = TcpStream::connect(address).await?;
    writer.set_nodelay(true)?;

    let meter = Meter::start(vec![server.id().context("the bare server has ended")?])?;
    let message = vec![b'v'; load.value_bytes];
    let mut pace = tokio::time::interval(Duration::from_micros(1_000_000 / load.rate));
    for _ in 0..messages {
        pace.tick().await;
        writer.write_all(&message).await?;
    }
    while let Some(ended) = readers.join_next().await {
        ended??;
    }
    Ok(meter.read_threads()?.values().sum::<f64>() / (messages * load.readers) as f64)
}

async fn read(mut reader: TcpStream, messages: u64, message_bytes: usize) -> std::io::Result<()> {
    let mut message = vec![0; message_bytes];
    for _ in 0..messages {
        reader.read_exact(&mut message).await?;
    }
    Ok(())
}
