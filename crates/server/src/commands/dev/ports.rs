//! The ports used by `tailwater dev`. They are saved with the data and reused after a restart, because members identify
//! each other by their URLs.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use anyhow::{Context as _, anyhow};

/// Default ports: the client and peer port of each member, then the client port of each fanout. A port that is in use
/// is replaced by a free one.
const USUAL: [u16; 8] = [12379, 12380, 22379, 22380, 32379, 32380, 13379, 23379];
/// Number of candidate ports to try, and the spacing between them.
const TRIES: u16 = 50;
const STEP: u16 = 10;

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const FANOUTS: [&str; 2] = ["f1", "f2"];

/// The chosen ports, in the same order as [`USUAL`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ports([u16; 8]);

impl Ports {
    /// Returns the ports saved in `home`, or picks free ports and saves them.
    ///
    /// # Errors
    /// Fails if no port is free, or the directory can't be read or written.
    pub(super) fn of(home: &Path) -> anyhow::Result<Self> {
        let file = home.join("ports");
        if let Ok(text) = fs::read_to_string(&file) {
            let ports: Vec<u16> = text.split_whitespace().map_while(|port| port.parse().ok()).collect();
            let ports =
                ports.try_into().map_err(|_| anyhow!("{} must contain exactly eight port numbers", file.display()))?;
            return Ok(Self(ports));
        }
        let mut ports = USUAL;
        // A directory created by an older release has no saved ports, and uses the defaults.
        if !home.join(MEMBERS[0]).exists() {
            for at in 0..ports.len() {
                ports[at] = free(USUAL[at], &ports[..at]).context("no port is free on 127.0.0.1")?;
            }
        }
        let text = ports.map(|port| port.to_string()).join(" ");
        fs::write(&file, text + "\n").with_context(|| file.display().to_string())?;
        Ok(Self(ports))
    }

    /// Name, arguments and client URL of each node.
    pub(super) fn nodes(&self, home: &Path) -> Vec<(&'static str, Vec<String>, String)> {
        let peers: Vec<String> = (0..MEMBERS.len()).map(|at| url(self.0[2 * at + 1])).collect();
        let cluster: Vec<String> = MEMBERS.iter().zip(&peers).map(|(name, peer)| format!("{name}={peer}")).collect();
        let members = MEMBERS.iter().zip(&peers).enumerate().map(|(at, (name, peer))| {
            let own = vec![
                format!("--data-dir={}", home.join(name).display()),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--initial-cluster={}", cluster.join(",")),
            ];
            (*name, own, url(self.0[2 * at]))
        });
        let fanouts = FANOUTS.iter().zip(&self.0[2 * MEMBERS.len()..]).map(|(name, port)| {
            let upstream = format!("--upstream={}", peers.join(","));
            (*name, vec!["--roles=fanout".to_owned(), upstream, "--upstream-policy=equal".to_owned()], url(*port))
        });
        let all = members.chain(fanouts).map(|(name, mut arguments, client)| {
            arguments.push(format!("--name={name}"));
            arguments.push(format!("--listen-client-urls={client}"));
            arguments.push(format!("--advertise-client-urls={client}"));
            (name, arguments, client)
        });
        all.collect()
    }

    /// Suggests commands to try once all nodes are ready.
    pub(super) fn advice(&self) -> String {
        let member = url(self.0[0]);
        let fanout = url(self.0[6]);
        format!(
            "\nAll are ready; Ctrl-C stops them. Try this in another terminal:\n\n  \
             tailwater put --endpoints={member} greeting hello\n  \
             tailwater get --endpoints={fanout} greeting\n  \
             tailwater status --endpoints={member}\n\n\
             {member}/ui draws the cluster in a browser. Kill a process to see who takes over.\n"
        )
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn free(usual: u16, taken: &[u16]) -> Option<u16> {
    let mut tried = (0..TRIES).map(|round| usual + round * STEP).filter(|port| !taken.contains(port));
    tried.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_its_ports() {
        let _ports = tailwater_testkit::reserve_dev_ports();
        let home = tempfile::tempdir().expect("a directory");
        let first = Ports::of(home.path()).expect("free ports");
        let _taken = TcpListener::bind(("127.0.0.1", first.0[0]));
        assert_eq!(Ports::of(home.path()).expect("the same"), first);
        let other = tempfile::tempdir().expect("a directory");
        assert_ne!(Ports::of(other.path()).expect("free ports").0[0], first.0[0]);
        let mut distinct = first.0.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        assert_eq!(distinct.len(), first.0.len());
    }
}
