//! `tailwater cells show`.

use std::io::Write as _;

use anyhow::Context as _;
use tailwater_api::cells::Order;
use tailwater_api::errors::DETACHED;
use tailwater_ctl::Connection;
use tailwater_report::cluster_status::table::render_cells;
use tailwater_report::status::{CellStatus, Status, json};

use super::{NO_TABLE, ask, connect, layout, repair, statuses};
use crate::commands::endpoints::AskError;
use crate::commands::status::silent_members;

const PER_NODE: &str = "The order is per-node: writes to different cells are ordered only through one node.\n";

/// Returns the text to print.
pub(super) async fn run(connection: &Connection, form: &str) -> anyhow::Result<String> {
    let mut cluster = connect(connection).impatient();
    let shown = match ask(&mut cluster, None).await {
        Err(error) if AskError::refusal(&error).is_some_and(|text| text.contains(DETACHED)) => {
            let known = known_cells(repair::status_pages(connection).await);
            if !known.is_empty() && !matches!(form, "json" | "layout" | "endpoints") {
                std::io::stdout().write_all(render_cells(&known).as_bytes())?;
            }
            let Ok(own) = repair::own_cell(&mut cluster).await else { return Err(error) };
            return Err(error.context(format!("asked a node of the cell {}", own.name)));
        }
        shown => shown?,
    };
    let table = shown.table.as_ref().context(NO_TABLE)?;
    let mut cells = statuses(&shown);
    Ok(match form {
        "json" => json(&cells) + "\n",
        "layout" => layout::render(table),
        "endpoints" => {
            for (cell, _) in table
                .cells
                .iter()
                .zip(&shown.cells)
                .filter(|(cell, told)| !cell.is_removed && told.client_urls.is_empty())
            {
                tailwater_ctl::complain(&format!("warning: cell {} didn't report its members", cell.name));
            }
            let urls: Vec<_> = shown.cells.iter().flat_map(|told| told.client_urls.clone()).collect();
            format!("{}\n", tailwater_text::without_controls(&urls.join(","), &[]))
        }
        _ => {
            // In a cell that has a leader, the leader already reports unreachable members.
            for cell in cells.iter_mut().filter(|cell| cell.state == "no leader") {
                let names = silent_members(connection, cell).await.join(", ");
                if !names.is_empty() {
                    cell.problem = format!("these members are not responding: {names}; see `tailwater status`");
                }
            }
            render_cells(&cells) + if table.order() == Order::PerNode { PER_NODE } else { "" }
        }
    })
}

/// Returns the cells known to the endpoints, for use when no cell is serving. A gateway knows all cells. A restored
/// cell knows the names and key ranges of the others, but not their current addresses.
fn known_cells(pages: Vec<Status>) -> Vec<CellStatus> {
    let mut known = Vec::<CellStatus>::new();
    for cell in pages.into_iter().flat_map(|page| page.cells.into_iter().chain(page.restored_cells)) {
        match known.iter_mut().find(|it| it.name == cell.name) {
            Some(it) if it.revision == 0 && !cell.state.is_empty() => *it = cell,
            Some(_) => {}
            None => known.push(cell),
        }
    }
    known
}
