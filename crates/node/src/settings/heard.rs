//! What a node has heard of each member's settings. This does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tailwater_api::tail::settings::Tokens;
use tailwater_api::tail::{self as wire, CellSettings, MemberSettings, Settings};
use tailwater_model::{Member, MemberId};

/// A member counts as down once its answer is this much older than another member's.
const DOWN_AFTER: Duration = Duration::from_secs(3);

/// The members, and the latest answer of each. An answer stays for as long as its member is listed, so a member that is
/// down still counts, except for its JWT key.
#[derive(Debug, Default)]
pub(super) struct Heard {
    members: Vec<Member>,
    answers: BTreeMap<MemberId, Answer>,
}

#[derive(Debug)]
struct Answer {
    /// The member gave this answer then or later.
    given: Instant,
    /// `None` if the member's release reports none.
    settings: Option<Settings>,
}

impl Heard {
    pub(super) fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the name and the settings of each member that has reported any.
    pub(super) fn settings(&self) -> Vec<(String, Settings)> {
        let named = |member: &Member| {
            let name = if member.name.is_empty() { format!("{:x}", member.id.0) } else { member.name.clone() };
            Some((name, self.answers.get(&member.id)?.settings.clone()?))
        };
        self.members.iter().filter_map(named).collect()
    }

    /// Returns the IDs of the running members' JWT keys. Ages count from the newest answer, so the result stays the same
    /// while no member is heard of.
    pub(super) fn running_keys(&self) -> BTreeSet<u64> {
        let answers = || self.members.iter().filter_map(|member| self.answers.get(&member.id));
        let newest = answers().map(|answer| answer.given).max();
        let running = answers().filter(|answer| Some(answer.given + DOWN_AFTER) > newest);
        let with_jwts = running.filter_map(|answer| answer.settings.as_ref()).filter(|it| it.tokens() == Tokens::Jwt);
        with_jwts.map(|settings| settings.jwt_key_id).collect()
    }

    pub(super) fn report(&self, now: Instant) -> CellSettings {
        let report = |Member { id, name, peer_urls, .. }: Member| {
            let answer = self.answers.get(&id);
            MemberSettings {
                member: Some(wire::Member { id: id.0, name, peer_urls, ..Default::default() }),
                age_ms: answer.and_then(|it| now.saturating_duration_since(it.given).as_millis().try_into().ok()),
                settings: answer.and_then(|it| it.settings.clone()),
            }
        };
        CellSettings { members: self.members.iter().cloned().map(report).collect(), ..Default::default() }
    }

    /// Takes the newer answers from another node's report. Their ages count from when that node was `asked`, so a delay
    /// never makes an answer look newer.
    pub(super) fn merge(&mut self, report: &CellSettings, asked: Instant) {
        for MemberSettings { member, age_ms, settings } in &report.members {
            let given = age_ms.and_then(|age| asked.checked_sub(Duration::from_millis(age)));
            let Some((id, given)) = member.as_ref().map(|member| MemberId(member.id)).zip(given) else { continue };
            if self.answers.get(&id).is_none_or(|known| known.given < given) {
                self.answers.insert(id, Answer { given, settings: settings.clone() });
            }
        }
    }

    /// Takes the list of members from another node's report.
    pub(super) fn take_members(&mut self, report: CellSettings) {
        let member = |wire::Member { id, name, peer_urls, .. }| Member {
            id: MemberId(id),
            name,
            peer_urls,
            ..Default::default()
        };
        self.set_members(report.members.into_iter().filter_map(|it| it.member).map(member).collect());
    }

    /// Records what the member `id` knows at first hand.
    pub(super) fn set_own(&mut self, id: MemberId, settings: &Settings, members: Vec<Member>, now: Instant) {
        self.answers.insert(id, Answer { given: now, settings: Some(settings.clone()) });
        self.set_members(members);
    }

    fn set_members(&mut self, members: Vec<Member>) {
        self.answers.retain(|id, _| members.iter().any(|member| member.id == *id));
        self.members = members;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(ids: &[u64]) -> Vec<Member> {
        ids.iter().map(|id| Member { id: MemberId(*id), ..Default::default() }).collect()
    }

    /// Returns the report of a member that has heard no other.
    fn report_of(id: u64, txn_ops_max: u32, ids: &[u64], now: Instant) -> CellSettings {
        let mut heard = Heard::default();
        heard.set_own(MemberId(id), &Settings { txn_ops_max, ..Default::default() }, members(ids), now);
        heard.report(now)
    }

    fn hear(heard: &mut Heard, report: CellSettings, asked: Instant) -> Vec<u32> {
        heard.merge(&report, asked);
        heard.take_members(report);
        heard.settings().iter().map(|(_, settings)| settings.txn_ops_max).collect()
    }

    #[test]
    fn a_member_counts_until_it_is_removed() {
        let (mut heard, now) = (Heard::default(), Instant::now());
        let a_day_later = now + Duration::from_secs(86_400);
        assert_eq!(hear(&mut heard, report_of(1, 10, &[1, 2], now), now), [10]);
        assert_eq!(hear(&mut heard, report_of(2, 20, &[1, 2], a_day_later), a_day_later), [10, 20]);
        assert_eq!(hear(&mut Heard::default(), heard.report(a_day_later), a_day_later), [10, 20]);
        assert_eq!(hear(&mut heard, report_of(2, 20, &[2], a_day_later), a_day_later), [20]);
    }

    #[test]
    fn a_key_counts_only_while_its_member_runs() {
        let (mut heard, start) = (Heard::default(), Instant::now());
        let mut keys_after = |id, jwt_key_id, seconds| {
            let settings = Settings { tokens: Tokens::Jwt.into(), jwt_key_id, ..Default::default() };
            heard.set_own(MemberId(id), &settings, members(&[1, 2]), start + Duration::from_secs(seconds));
            Vec::from_iter(heard.running_keys())
        };
        assert_eq!(keys_after(1, 10, 0), [10]);
        assert_eq!(keys_after(2, 20, 2), [10, 20]);
        assert_eq!(keys_after(2, 20, 3), [20]);
        assert_eq!(keys_after(1, 10, 4), [10, 20]);
    }

    #[test]
    fn a_relay_that_was_cut_off_brings_no_old_value_back() {
        let (mut relay, mut fanout, start) = (Heard::default(), Heard::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        hear(&mut relay, report_of(1, 10, &[1], at(0)), at(0));
        assert_eq!(hear(&mut fanout, report_of(1, 20, &[1], at(5)), at(5)), [20]);
        assert_eq!(hear(&mut fanout, relay.report(at(9)), at(9)), [20]);
        assert_eq!(hear(&mut relay, fanout.report(at(10)), at(10)), [20]);
    }

    #[test]
    fn a_member_that_returns_to_an_earlier_release_no_longer_counts() {
        let (mut heard, now) = (Heard::default(), Instant::now());
        let mut report = report_of(1, 10, &[1], now);
        assert_eq!(hear(&mut heard, report.clone(), now), [10]);
        report.members[0].settings = None;
        assert!(hear(&mut heard, report, now + Duration::from_secs(1)).is_empty());
    }
}
