//! Shuts out nodes of earlier releases once keys have begun to move between cells. Such a fanout would serve the copy
//! of a moved range as history, and such a gateway would give consistent lists too low a revision.

use tailwater_model::{CellTable, Fact};
use tailwater_state::machine::{FORMAT_LEVEL, MOVES_LEVEL};
use tonic::{Request, Status};

/// gRPC metadata on Follow, Transfer and Describe calls: the highest format level that the caller's program knows.
/// Releases up to 0.2.0 neither send nor read it.
const LEVEL: &str = "tailwater-format-level";
/// Earlier releases log this text, so it is written for their operator.
const TOO_OLD: &str = "this cluster has moved keys between cells, which the calling node's release doesn't support; \
                       upgrade that node to 0.3.0 or later";

/// Wraps a message in a request that announces this program's format level.
pub(super) fn announcing_level<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(LEVEL, FORMAT_LEVEL.into());
    request
}

/// The format level that a caller has announced, or 0.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallerLevel(u32);

impl CallerLevel {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        Self(request.metadata().get(LEVEL).and_then(|level| level.to_str().ok()?.parse().ok()).unwrap_or(0))
    }

    pub(super) fn knows_moves(self) -> bool {
        self.0 >= MOVES_LEVEL
    }

    /// Fails if the caller would misread a cluster that has this table.
    pub(super) fn check_table(self, table: &CellTable) -> Result<(), Status> {
        if table.has_moves() && !self.knows_moves() { Err(Status::failed_precondition(TOO_OLD)) } else { Ok(()) }
    }

    /// Like [`CallerLevel::check_table`], for every table among `facts`.
    pub(super) fn check_facts<'a>(self, facts: impl IntoIterator<Item = &'a Fact>) -> Result<(), Status> {
        if self.knows_moves() {
            return Ok(());
        }
        for fact in facts {
            if let Fact::Cells(table) = fact {
                self.check_table(table)?;
            }
        }
        Ok(())
    }
}
