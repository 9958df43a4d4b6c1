//! Determines which cells need an operator's attention, based on what they report to this node and what their leaders
//! know about each other.

use tailwater_api::cells::{ConsultRequest, ConsultResponse, Detached, Links};
use tailwater_api::errors;
use tailwater_model::{CellTable, Slot};
use tailwater_rpc::status::Fault;

use super::Client;
use super::client::WRONG_CELL;

type Answers = [(Slot, Result<ConsultResponse, Fault>)];

impl Client {
    /// Queries all cells, and raises their revisions to `floor`. The result is indexed by slot. A cell that didn't
    /// respond has revision 0 if the reason is known, and is `None` otherwise.
    pub(super) async fn health(&self, floor: i64) -> Vec<Option<ConsultResponse>> {
        let request = ConsultRequest { floor, with_health: true, ..ConsultRequest::default() };
        let answers = self.node().patient(true).consult_in_reach(self.table().all(), &request).await;
        let mut all = vec![None; self.table().cells().len()];
        for (slot, answer) in &answers {
            let told = answer.as_ref().ok().cloned();
            all[slot.0] = match trouble(self.table(), &answers, *slot, answer.as_ref()) {
                Some((state, problem)) => Some(ConsultResponse { state, problem, ..told.unwrap_or_default() }),
                None => told.map(|told| ConsultResponse { problem: absent_members(&told), ..told }),
            };
        }
        all
    }
}

fn absent_members(told: &ConsultResponse) -> String {
    let absent = told.links.as_ref().map(|links| links.absent.join(", ")).filter(|names| !names.is_empty());
    absent
        .map(|names| format!("these members are not participating: {names}; see `tailwater status`"))
        .unwrap_or_default()
}

/// Returns a cell's state and the suggested remedy. Both are visible to any client, so they contain no URLs.
fn trouble(
    table: &CellTable,
    all: &Answers,
    slot: Slot,
    answer: Result<&ConsultResponse, &Fault>,
) -> Option<(String, String)> {
    let name = &table[slot].name;
    let home = &table[Slot::HOME].name;
    let links = all.iter().filter_map(|(slot, answer)| Some((*slot, answer.as_ref().ok()?.links.as_ref()?)));
    let of_home: Option<&Links> = links.clone().find(|(from, _)| *from == Slot::HOME && *from != slot).map(|it| it.1);
    let found = |state: &str, problem: &str| Some((state.to_owned(), problem.replacen("tailwater: a cell", "it", 1)));
    let told = match answer.map_err(|fault| fault.status().1) {
        Ok(told) => told,
        Err(text) if text.starts_with(errors::DETACHED) => return found("detached", text),
        Err(WRONG_CELL) => return found("stranger", WRONG_CELL),
        Err(_) => {
            let stranger = links.clone().find_map(|(_, links)| links.other_clusters.get(name))?;
            return match Detached::try_from(*stranger).ok().and_then(Detached::refusal) {
                Some(reason) => found("detached", reason),
                None => found(
                    "stranger",
                    "another cluster is responding at its address; start the cell again, or run `tailwater cells \
                     replace`",
                ),
            };
        }
    };
    if let Some(alarm) = told.alarms.first() {
        return found(
            alarm,
            &format!(
                "it has the alarm {alarm}; the runbook has the remedy. `tailwater cells show -w endpoints` \
                 lists the members of all cells"
            ),
        );
    }
    let own = told.links.as_ref()?;
    let of_home = of_home?;
    let remedy = "check the firewall and the peer certificates, or run `tailwater cells locate` if a cell has moved";
    if own.silent.contains(home) {
        found(
            "link down",
            &format!("it can't reach the home cell's peer URLs, so its leases and users are out of date; {remedy}"),
        )
    } else if of_home.silent.contains(name) {
        found("link down", &format!("the home cell can't reach its peer URLs; {remedy}"))
    } else {
        let folder = CellTable::archive_folder(name);
        let problem = format!(
            "it is missing from the home cell's archive; its --archive must be the home cell's, followed by \
                 /{folder}"
        );
        found("not archived", &problem)
            .filter(|_| !of_home.archive.is_empty() && own.archive != format!("{}/{folder}", of_home.archive))
    }
}
