//! The assignment of keys to cells, and the simulated operator who sets it up.
//!
//! All keys belong to one resource, `/r`, which is split into *groups*. The home cell and the second cell each hold two
//! non-adjacent groups, so a range may cross the same cell twice.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_api::cells::{Add, Cell, Init, Join, Span, SteerRequest, SteerResponse, steer_request::Change};
use tokio::time::{Instant, sleep};

use super::{STORM_FOR, World};
use crate::violation::{Guarantee, broken};

pub(super) const GROUPS: usize = 6;
/// The resource's prefix without its trailing slash. No key has this exact name.
pub(super) const BARE_PREFIX: &str = "/r";
/// The time limit for adding cells.
const ADDED_WITHIN: Duration = STORM_FOR.saturating_mul(4);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Layout {
    pub(super) cells: usize,
}

/// A run of adjacent groups.
pub(super) type Groups = RangeInclusive<usize>;

impl Layout {
    pub(super) fn owner(self, group: usize) -> usize {
        Some(group % 4).filter(|cell| *cell < self.cells).unwrap_or(0)
    }

    pub(super) fn owners(self, groups: &Groups) -> impl Iterator<Item = usize> + use<> {
        groups.clone().map(move |group| self.owner(group))
    }
}

pub(super) fn key(group: usize, name: impl std::fmt::Display) -> Bytes {
    format!("{BARE_PREFIX}/{group}/{name}").into()
}

/// Returns `None` for a key outside the resource.
pub(super) fn group_of(key: &[u8]) -> Option<usize> {
    let digit = key.strip_prefix(BARE_PREFIX.as_bytes())?.get(1)?;
    Some(usize::from(digit - b'0'))
}

pub(super) fn name_of(slot: usize) -> String {
    if slot == 0 { "home".into() } else { format!("c{slot}") }
}

/// Returns the start key and the range end.
pub(super) fn range(groups: &Groups) -> (Bytes, Bytes) {
    (format!("{BARE_PREFIX}/{}", groups.start()).into(), format!("{BARE_PREFIX}/{}", groups.end() + 1).into())
}

impl World {
    pub(super) fn any_groups(&self) -> Groups {
        let one = self.index(GROUPS);
        let other = self.index(GROUPS);
        if self.chance(300) { one..=one } else { one.min(other)..=one.max(other) }
    }

    /// Returns a group that may be written to. Not all groups qualify, because a cell's ranges must be empty when the
    /// cell is added.
    pub(super) fn any_open_group(&self) -> usize {
        Some(self.index(GROUPS)).filter(|group| self.layout.owner(*group) < *self.added.lock()).unwrap_or(0)
    }
}

/// Does what `tailwater cells init` and `add` do, until the table has `count` cells. Returns whether it succeeded.
pub(super) async fn add_cells(world: &Arc<World>, count: usize) -> bool {
    let deadline = Instant::now() + ADDED_WITHIN;
    while *world.added.lock() < count {
        let cell = *world.added.lock();
        match add_cell(world, cell).await {
            Ok(()) => *world.added.lock() += 1,
            Err(_) if Instant::now() < deadline => sleep(world.millis(50, 200)).await,
            Err(text) => {
                world.judge(broken(Guarantee::Live, format!("cell {cell} can't be added: {text}")));
                return false;
            }
        }
    }
    true
}

async fn add_cell(world: &Arc<World>, cell: usize) -> Result<(), String> {
    let steer = async |cell, change| -> Result<SteerResponse, String> {
        world
            .call(world.any_member(cell), "/tailwater.cells.v1.Cells/Steer", &SteerRequest { change: Some(change) })
            .await
    };
    let own = (0..GROUPS).filter(|group| world.layout.owner(*group) == cell);
    let spans: Vec<_> = own.map(|group| range(&(group..=group))).map(|(start, end)| Span { start, end }).collect();
    let home = steer(0, Change::Init(Init { name: name_of(0), ..Init::default() })).await?;
    let revision = home.revision;
    let home = home.table.unwrap_or_default().cells.first().cloned();
    let joined = steer(cell, Change::Join(Join { home, spans: spans.clone(), revision })).await?;
    let new = Cell { name: name_of(cell), spans, ..joined.own.unwrap_or_default() };
    if cell == 1 {
        world.choose_order().await?;
    }
    steer(0, Change::Add(Add { cell: Some(new), revision: joined.revision })).await?;
    world.trace(|| format!("cell {cell} is added"));
    Ok(())
}
