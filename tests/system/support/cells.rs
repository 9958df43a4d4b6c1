//! Three cells behind one endpoint, for suites that were written for one etcd. `CELLS=1` selects them.
//!
//! tests/fixtures/cells/layout.txt has the arguments of `tailwater cells add`. It cuts through the keys of every suite, but
//! leaves those of the Go test of HashKV in the home, which answers that call.

mod ledger;
mod renumber;

use anyhow::ensure;
use tailwater_testkit::command;
use tailwater_tls::TlsConfig;

use crate::{Kind, Options, Server, program};
pub use renumber::Renumbering;

const LAYOUT: &str = include_str!("../../fixtures/cells/layout.txt");
/// How the refusal of a write over two cells begins.
pub const TWO_CELLS: &str = "tailwater: a write may touch only one cell";

/// Whether the suites run on three cells.
#[must_use]
pub fn is_chosen() -> bool {
    std::env::var("CELLS").is_ok_and(|value| value == "1")
}

/// Returns the index of the cell that holds a key. That is always 0 unless [`is_chosen`].
#[must_use]
pub fn cell_of(key: &[u8]) -> usize {
    let holds = |line: &str| {
        let words: Vec<_> = line.split(' ').skip(1).map(str::as_bytes).collect();
        words.chunks(3).any(|range| range[1] <= key && key < range[2])
    };
    LAYOUT.lines().position(holds).filter(|_| is_chosen()).map_or(0, |at| at + 1)
}

/// Runs `tailwater cells WORDS` against `endpoint`, and returns what it prints.
///
/// # Errors
/// When the command fails. The error is what it printed.
pub fn steer(endpoint: &str, words: &[&str]) -> anyhow::Result<String> {
    let output =
        command(program(Kind::Tailwater)?).arg("cells").args(words).args(["--endpoints", endpoint]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Three cells of one member each, and a [`Renumbering`] in front of the home.
#[derive(Debug)]
pub struct ThreeCells {
    /// The endpoint for clients.
    pub front: Renumbering,
    /// The home, and then the other cells.
    pub cells: Vec<Server>,
}

impl ThreeCells {
    /// Starts all processes, and sets up the table.
    ///
    /// # Errors
    /// When a server doesn't start, or a command fails.
    pub async fn start(options: &Options) -> anyhow::Result<Self> {
        let mut home_peer = String::new();
        let note = |_: &_, peer: &str| {
            peer.clone_into(&mut home_peer);
            Ok(())
        };
        let mut cells = vec![Server::start_on(Kind::Tailwater, options, note).await?];
        steer(cells[0].url(), &["init"])?;
        for line in LAYOUT.lines() {
            let cell = Server::tailwater(options).await?;
            steer(
                cells[0].url(),
                &["add", "--cell", cell.url()].into_iter().chain(line.split(' ')).collect::<Vec<_>>(),
            )?;
            cells.push(cell);
        }
        let home = cells.remove(0).or_gateway(options).await?;
        cells.insert(0, home);
        let front = Renumbering::start("127.0.0.1:0", cells[0].url(), &home_peer, TlsConfig::default()).await?;
        Ok(Self { front, cells })
    }
}
