//! Checks that must hold for arbitrary input from other nodes. They are called by the fuzz targets and by the tests
//! that replay earlier findings.

use tailwater_model::Member;

use crate::http_client::MemberView;
use crate::peer::lane::LaneKind;

pub use crate::tail::fuzzing::{description, fact, fact_seeds, frame_seeds, frames};
pub use crate::write::fuzzing::write_answer;

/// Whether an encoded raft message uses the append lane.
#[must_use]
pub fn is_append(message: &[u8]) -> bool {
    LaneKind::of(message) == LaneKind::Append
}

/// Parses a `/members` response.
///
/// # Panics
/// If the list changes in an encode/decode round trip.
#[must_use]
pub fn members(json: &[u8]) -> bool {
    let Ok(views) = serde_json::from_slice::<Vec<MemberView>>(json) else { return false };
    let found: Vec<Member> = views.into_iter().map(Member::from).collect();
    let again: Vec<MemberView> = found.iter().cloned().map(MemberView::from).collect();
    let again = serde_json::to_vec(&again).expect("numbers and texts");
    let again: Vec<MemberView> = serde_json::from_slice(&again).expect("just written");
    assert_eq!(again.into_iter().map(Member::from).collect::<Vec<_>>(), found);
    true
}
