//! Several cells whose nodes share one set of slots and links.

use anyhow::ensure;
use tailwater_testkit::command;

use super::{Cluster, Member};

impl Cluster {
    /// Makes every `size` consecutive members found a raft group of their own. Call it before any of them starts.
    ///
    /// Calls from gateways and other cells arrive at client ports. So each member advertises a proxy for that port too,
    /// and a link carries everything that one node sends to another. [`Cluster::url`] stays direct.
    ///
    /// # Errors
    /// When no port is free, or the limit of open files can't be raised.
    pub async fn divide(&mut self, size: usize) -> anyhow::Result<()> {
        for cell in self.members.chunks_mut(size) {
            let all: Vec<String> = cell.iter().map(Member::named_url).collect();
            for member in cell {
                member.initial.0 = all.join(",");
            }
        }
        self.proxy_client_ports().await?;
        // The commands that set up the cells are no nodes.
        self.links.admit_strangers();
        // The proxies of a dozen nodes need more than the usual 1,024 descriptors.
        let raised = command("sh").args(["-c", "prlimit --pid $PPID --nofile=$(ulimit -Hn)"]).status()?;
        ensure!(raised.success(), "can't raise the limit of open files; install prlimit, which is part of util-linux");
        Ok(())
    }
}
