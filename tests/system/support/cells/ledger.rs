//! The revisions of all writes in a cluster, read from the cells' tails. A revision's *rank* is the number that a lone
//! etcd would have given it.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use tailwater_api::cells::ConsultRequest;
use tailwater_model::{Frame, KeyRange, MemberId, Source as _};
use tailwater_tls::ClientTls;
use tailwater_transport::{LinkConfig, RemoteSource, RemoteSourceConfig, fetch_report};
use tokio::sync::watch;

use super::renumber::channel;
use crate::RawClient;

const PATIENCE: Duration = Duration::from_secs(5);
/// No test gets to this revision.
const FUTURE: i64 = 1 << 40;

#[derive(Debug)]
pub(super) struct Ledger {
    known: Arc<watch::Sender<Known>>,
    /// A client of each cell that may close revisions.
    cells: Vec<RawClient>,
    /// The members of all cells but the home.
    pub(super) strangers: Vec<u64>,
}

#[derive(Debug, Default)]
struct Known {
    writes: BTreeSet<i64>,
    /// The revision that each cell has reached.
    reached: Vec<i64>,
}

impl Ledger {
    /// Starts following all cells. Nothing may have been written yet.
    pub(super) async fn start(home: &str, home_peer: &str, tls: &ClientTls) -> anyhow::Result<Self> {
        let link = LinkConfig::for_client_urls(tls.clone());
        let table =
            fetch_report(home_peer, 0, PATIENCE, &link).await?.cells.context("the cluster has no table of cells")?;
        let routing_header = format!("{}/+0", URL_SAFE_NO_PAD.encode(&table.message().secret));
        let known = Arc::new(watch::Sender::new(Known { reached: vec![0; table.cells().len()], ..Known::default() }));
        let (mut cells, mut strangers) = (Vec::new(), Vec::new());
        for (slot, cell) in table.cells().iter().enumerate() {
            let peer = if slot == 0 { home_peer } else { &cell.peer_urls[0] };
            let node = fetch_report(peer, cell.cluster_id, PATIENCE, &link).await?.node;
            // A gateway passes no routing header on.
            let is_known = slot == 0 && tailwater_testkit::number("GATEWAY") != Some(1);
            let channel = channel(if is_known { home } else { &node.client_urls[0] }, tls)?;
            cells.push(RawClient::over(channel).with_header("tailwater-cell", &routing_header)?);
            strangers.extend((slot > 0).then_some(node.id.0));
            let config = RemoteSourceConfig::new(vec![peer.to_owned()], MemberId(rand::random()));
            let (config, known) = (RemoteSourceConfig { link: link.clone(), ..config }, Arc::downgrade(&known));
            std::thread::spawn(move || follow(config, slot, &known).expect("the cells' tails can be read"));
        }
        known.subscribe().wait_for(|known| known.reached.iter().all(|reached| *reached > 0)).await?;
        Ok(Self { known, cells, strangers })
    }

    /// Closes a revision in all cells, so that no write can come below it and change its rank. `None` stands for the
    /// newest revision of any cell.
    pub(super) async fn settle(&self, revision: Option<i64>) -> anyhow::Result<()> {
        let reached = self.known.borrow().reached.clone();
        let floor = revision.or(reached.iter().copied().max()).unwrap_or(0);
        let close = async |cell: &RawClient| {
            let request = ConsultRequest { floor, ..ConsultRequest::default() }.encode_to_vec();
            let closed = cell.unary("/tailwater.cells.v1.Cells/Consult", request.into()).await;
            closed.map_err(|failure| anyhow::anyhow!("closing {floor}: {failure:?}"))
        };
        let behind = self.cells.iter().zip(reached).filter(|(_, reached)| *reached < floor);
        futures_util::future::try_join_all(behind.map(|(cell, _)| close(cell))).await?;
        let mut known = self.known.subscribe();
        known.wait_for(|known| known.reached.iter().all(|reached| *reached >= floor)).await?;
        Ok(())
    }

    /// Returns the rank of a settled revision.
    pub(super) fn rank(&self, revision: i64) -> i64 {
        if revision <= 1 { revision } else { 1 + self.known.borrow().writes.range(..=revision).count() as i64 }
    }

    /// Returns the revision with this rank, or a future one.
    pub(super) fn revision(&self, rank: i64) -> i64 {
        let Ok(at) = usize::try_from(rank.saturating_sub(2)) else { return rank };
        let known = self.known.borrow();
        let settled = known.reached.iter().copied().min().unwrap_or(0);
        known.writes.range(..=settled).nth(at).copied().unwrap_or(FUTURE.saturating_add(rank))
    }

    /// Like [`Ledger::revision`], for a watch. A future start becomes the next revision, so that no event is missed.
    pub(super) fn start_revision(&self, rank: i64) -> i64 {
        let next = self.known.borrow().reached.iter().min().map_or(0, |settled| settled + 1);
        self.revision(rank).min(next)
    }
}

fn follow(config: RemoteSourceConfig, slot: usize, known: &Weak<watch::Sender<Known>>) -> anyhow::Result<()> {
    let source = RemoteSource::new(config)?;
    let (mut cursor, _) = source.transfer_begin()?;
    // The cell doesn't fold until the transfer has ended.
    anyhow::ensure!(source.transfer(&KeyRange::all(), None, usize::MAX)?.events.is_empty(), "the cell has keys");
    let mut frames = Vec::<Arc<Frame>>::new();
    while let Some(known) = known.upgrade() {
        known.send_modify(|known| {
            known.writes.extend(frames.iter().flat_map(|frame| &frame.events).map(|event| event.revision().0));
            known.reached[slot] = cursor.revision.0;
        });
        frames = source.follow(cursor, usize::MAX, Duration::from_millis(100))?;
        if let Some(last) = frames.last() {
            (cursor.position, cursor.term, cursor.revision) = (last.position, last.term, last.revision);
        }
    }
    Ok(())
}
