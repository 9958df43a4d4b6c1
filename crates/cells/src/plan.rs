//! What the plans of repairs and moves have in common.

use std::time::Duration;

use tailwater_api::cells::{Cell, RepairRequest, RepairResponse};
use tailwater_model::CellTable;
use tailwater_plane::ProposeError;

use crate::refused;

/// How far revisions jump in a repair. A lost cell may have sent its clients revisions that no other cell has seen, so
/// the jump must go well past those.
pub(crate) const JUMP: i64 = 1_000_000_000;
/// How long a new table of cells takes to reach the gateways, which poll twice a second. Until then they would still
/// route to a lost cell that comes back online.
pub(crate) const SPREAD: Duration = Duration::from_millis(750);

pub(crate) type Repaired = Result<RepairResponse, ProposeError>;

/// Whether the plan should be carried out.
pub(crate) fn allows(request: &RepairRequest, plan: &RepairResponse) -> Result<bool, ProposeError> {
    if plan.is_lossy && !request.accept_loss && !request.dry_run {
        return Err(refused("this operation may lose keys, so it requires --accept-loss; nothing was changed"));
    }
    if !plan.risks.is_empty() && !request.dry_run {
        return Err(refused(format!("this move requires --accept={}; --dry-run says why", plan.risks.join(","))));
    }
    Ok(!request.dry_run)
}

pub(crate) fn planned(plan: impl Into<Vec<String>>, is_lossy: bool) -> RepairResponse {
    RepairResponse { plan: plan.into(), is_lossy, ..RepairResponse::default() }
}

pub(crate) fn not_serving() -> ProposeError {
    refused("this cell is detached or wasn't added; point --endpoints at a gateway or at a cell that is serving")
}

/// Returns an error message if the archive at `home_url` wouldn't cover a cell that archives to `url`.
pub(crate) fn misplaced_archive(home_url: &str, cell: &Cell, url: &str) -> Option<String> {
    let wanted = format!("{home_url}/{}", CellTable::archive_folder(&cell.name));
    (!home_url.is_empty() && url != wanted)
        .then(|| format!("the cluster has an archive, so start the nodes of {} with --archive={wanted}", cell.name))
}

pub(crate) fn one_way(from: &Cell, to: &Cell) -> ProposeError {
    refused(format!(
        "the cell {} can't reach the cell {} at {}; check the firewall and the peer certificates",
        from.name,
        to.name,
        to.peer_urls.join(",")
    ))
}
