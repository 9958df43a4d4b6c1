//! Random kills, pauses and broken links.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tailwater_tests::cluster::{Cluster, Link};
use tokio::time::sleep;

use super::layout::{CELLS, GATEWAYS};
use super::round::Round;

/// The number of kinds that [`Fault::choose`] knows.
pub(super) const KINDS: u64 = 18;

/// The nodes are named by their slots.
#[derive(Debug)]
pub(super) enum Fault {
    Kill(Vec<usize>),
    Pause(Vec<usize>),
    /// Breaks the links between two sets of nodes, in both directions.
    Part(Vec<usize>, Vec<usize>, Link),
    /// Holds what the first set of nodes sends to the second.
    Mute(Vec<usize>, Vec<usize>),
}

impl Fault {
    /// Chooses the nodes for one kind of fault. The cluster must be healthy.
    pub(super) async fn choose(kind: u64, cluster: &Cluster, random: &mut StdRng) -> anyhow::Result<Self> {
        let members: Vec<usize> = (0..cluster.size()).collect();
        let cells: Vec<&[usize]> = members.chunks(members.len() / CELLS.len()).collect();
        let index = random.random_range(0..cells.len());
        let cell = cells[index].to_vec();
        let other_cell = cells[(index + random.random_range(1..cells.len())) % cells.len()].to_vec();
        let leader = cluster.wait_for_leader(&cell).await?;
        let followers: Vec<usize> = cell.iter().copied().filter(|slot| *slot != leader).collect();
        let follower = *followers.choose(random).unwrap_or(&leader);
        let gateway = cluster.size() + random.random_range(0..GATEWAYS);
        let all_but = |slots: &[usize]| (0..cluster.slots()).filter(|slot| !slots.contains(slot)).collect();
        let link = *[Link::Held, Link::Cut].choose(random).unwrap();
        Ok(match kind {
            0 | 1 => Self::Kill(vec![leader]),
            2 => Self::Kill(vec![follower]),
            3 => Self::Kill(cell),
            4 => Self::Kill(vec![gateway]),
            5 => Self::Pause(vec![leader]),
            6 => Self::Pause(vec![follower]),
            7 => Self::Pause(cell),
            8 => Self::Pause(vec![gateway]),
            // In these two, the gateways still reach a member that falls behind.
            9 => Self::Part(vec![leader], followers, link),
            10 => Self::Part(vec![follower], cell, link),
            11 => Self::Part(vec![leader], all_but(&[leader]), link),
            12 => Self::Part(cell, other_cell, link),
            13 => Self::Part(all_but(&cell), cell, link),
            14 => Self::Part(vec![gateway], cell, link),
            15 => Self::Part(vec![gateway], vec![leader], link),
            16 => Self::Mute(cell, other_cell),
            _ => Self::Mute(cell, vec![gateway]),
        })
    }

    fn inject(&self, cluster: &mut Cluster, round: &Round) -> anyhow::Result<()> {
        match self {
            Self::Kill(slots) => {
                for &slot in slots {
                    cluster.kill(slot)?;
                    if let Some(gateway) = slot.checked_sub(cluster.size()) {
                        round.record().gateway_kills.push((gateway, round.now()));
                    }
                }
            }
            Self::Pause(slots) => {
                for &slot in slots {
                    // An earlier fault may have killed the node.
                    if cluster.is_running(slot) {
                        cluster.pause(slot)?;
                    }
                }
            }
            Self::Part(one, other, link) => {
                set_links(cluster, one, other, *link);
                set_links(cluster, other, one, *link);
            }
            Self::Mute(from, to) => set_links(cluster, from, to, Link::Held),
        }
        Ok(())
    }
}

/// Injects the faults at random times, so that they overlap, and then heals the cluster.
pub(super) async fn suffer(
    faults: &[Fault],
    cluster: &mut Cluster,
    round: &Round,
    random: &mut StdRng,
) -> anyhow::Result<()> {
    for fault in faults {
        sleep(Duration::from_millis(random.random_range(0..400))).await;
        fault.inject(cluster, round)?;
    }
    // Some faults end before an election, and others after it.
    sleep(Duration::from_millis(random.random_range(300..1800))).await;
    cluster.heal().await
}

fn set_links(cluster: &Cluster, senders: &[usize], receivers: &[usize], link: Link) {
    for &from in senders {
        for &to in receivers {
            cluster.links().set(from, to, link);
        }
    }
}
