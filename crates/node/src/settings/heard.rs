//! What a node has heard of each member's settings. This does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_api::tail::settings::Tokens;
use tailwater_api::tail::{
    self as wire, CellSettings, CertificateRules, MemberSettings, Policy, Revocations, Settings,
};
use tailwater_model::{Member, MemberId};
use tailwater_tls::Serials;

use super::revocations::List;

/// A member counts as down once its answer is this much older than another member's.
const DOWN_AFTER: Duration = Duration::from_secs(3);

/// Selects the rules for clients or for peers.
pub(super) type Side = fn(&Policy) -> Option<&CertificateRules>;
pub(super) const CLIENTS: Side = |policy| policy.clients.as_ref();
pub(super) const PEERS: Side = |policy| policy.peers.as_ref();

/// The members, and the latest answer of each. An answer stays for as long as its member is listed, so a member that is
/// down still counts, except for its JWT key.
#[derive(Debug, Default)]
pub(super) struct Heard {
    members: Vec<Member>,
    answers: BTreeMap<MemberId, Answer>,
    /// The revocation lists that the answers name, by their IDs.
    lists: BTreeMap<u64, Arc<Serials>>,
}

#[derive(Debug)]
struct Answer {
    /// The member gave this answer then or later.
    given: Instant,
    /// `None` if the member's release reports none.
    settings: Option<Settings>,
    /// The member's Unix time when it answered. `None` if a node of 0.6.0 has sent the answer.
    clock_ms: Option<u64>,
}

impl Heard {
    pub(super) fn members(&self) -> &[Member] {
        &self.members
    }

    pub(super) fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    /// Returns the name and the settings of each member that has reported any.
    pub(super) fn settings(&self) -> Vec<(String, Settings)> {
        let named = |member: &Member| {
            let name = if member.name.is_empty() { format!("{:x}", member.id.0) } else { member.name.clone() };
            Some((name, self.answers.get(&member.id)?.settings.clone()?))
        };
        self.members.iter().filter_map(named).collect()
    }

    fn answers(&self) -> impl Iterator<Item = &Answer> {
        self.members.iter().filter_map(|member| self.answers.get(&member.id))
    }

    /// Returns the running members' answers. Ages count from the newest answer, so the result stays the same while no
    /// member is heard of.
    fn running(&self) -> impl Iterator<Item = &Answer> {
        let newest = self.answers().map(|answer| answer.given).max();
        self.answers().filter(move |answer| Some(answer.given + DOWN_AFTER) > newest)
    }

    /// Returns the members whose last answer, if they gave any, is this much older than another member's.
    pub(super) fn silent_for(&self, silence: Duration) -> Vec<MemberId> {
        let newest = self.answers().map(|answer| answer.given).max();
        let is_silent = |id: &MemberId| self.answers.get(id).map(|answer| answer.given + silence) < newest;
        self.members.iter().map(|member| member.id).filter(is_silent).collect()
    }

    /// Returns the median of the members' clocks, which no minority and no election can move. Returns `None` if a running
    /// member's clock is unknown.
    pub(super) fn clock_ms(&self, now: Instant) -> Option<u64> {
        if self.running().any(|answer| answer.clock_ms.is_none()) {
            return None;
        }
        let read = |answer: &Answer| {
            let age_ms = now.saturating_duration_since(answer.given).as_millis().try_into().ok()?;
            answer.clock_ms?.checked_add(age_ms)
        };
        let mut clocks: Vec<_> = self.answers().filter_map(read).collect();
        clocks.sort_unstable();
        clocks.get(clocks.len().checked_sub(1)? / 2).copied()
    }

    /// Returns the IDs of the running members' JWT keys.
    pub(super) fn running_keys(&self) -> BTreeSet<u64> {
        let with_jwts =
            self.running().filter_map(|answer| answer.settings.as_ref()).filter(|it| it.tokens() == Tokens::Jwt);
        with_jwts.map(|settings| settings.jwt_key_id).collect()
    }

    /// Returns whether auth is on, if a running member knows.
    pub(super) fn has_auth(&self) -> Option<bool> {
        self.running().filter_map(|answer| policy(&answer.settings)?.has_auth).max()
    }

    /// Returns the revocation lists of all members for one side.
    pub(super) fn revoked(&self, side: Side) -> Vec<Arc<Serials>> {
        let ids: BTreeSet<_> = self.answers.values().filter_map(|answer| list_id(&answer.settings, side)).collect();
        ids.iter().filter_map(|id| self.lists.get(id).cloned()).collect()
    }

    pub(super) fn list_ids(&self) -> Vec<u64> {
        self.lists.keys().copied().collect()
    }

    /// Leaves out the revocation lists whose IDs are in `known`.
    pub(super) fn report(&self, now: Instant, known: &[u64]) -> CellSettings {
        let report = |Member { id, name, peer_urls, .. }: Member| {
            let answer = self.answers.get(&id);
            MemberSettings {
                member: Some(wire::Member { id: id.0, name, peer_urls, ..Default::default() }),
                age_ms: answer.and_then(|it| now.saturating_duration_since(it.given).as_millis().try_into().ok()),
                settings: answer.and_then(|it| it.settings.clone()),
                clock_ms: answer.and_then(|it| it.clock_ms),
            }
        };
        let unknown = self.lists.iter().filter(|(id, _)| !known.contains(id));
        let list = |(id, serials): (&u64, &Arc<Serials>)| Revocations {
            id: *id,
            serials: serials.iter().cloned().map(Into::into).collect(),
        };
        CellSettings {
            members: self.members.iter().cloned().map(report).collect(),
            revocations: unknown.map(list).collect(),
            has_policies: true,
        }
    }

    /// Takes the newer answers from the report of the node at `url`. Their ages count from when that node was `asked`,
    /// so a delay never makes an answer look newer.
    pub(super) fn merge(&mut self, report: &CellSettings, url: &str, asked: Instant) {
        for Revocations { id, serials } in &report.revocations {
            self.lists.entry(*id).or_insert_with(|| Arc::new(serials.iter().map(|serial| serial.to_vec()).collect()));
        }
        for MemberSettings { member, age_ms, settings, clock_ms } in &report.members {
            let given = age_ms.and_then(|age| asked.checked_sub(Duration::from_millis(age)));
            let Some((member, given)) = member.as_ref().zip(given) else { continue };
            // A node of 0.6.0 drops the policies of others, which must not look like a laxer member.
            let is_whole = report.has_policies || member.peer_urls.iter().any(|own| own == url);
            let replaces = |known: &Answer| known.given < given && (is_whole || policy(&known.settings).is_none());
            // A list may have been dropped here after the question called it known.
            let has_lists = list_ids(settings).all(|id| self.lists.contains_key(&id));
            if has_lists && self.answers.get(&MemberId(member.id)).is_none_or(replaces) {
                self.answers
                    .insert(MemberId(member.id), Answer { given, settings: settings.clone(), clock_ms: *clock_ms });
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

    /// Keeps the lists for as long as an answer names them.
    pub(super) fn add_lists(&mut self, lists: impl IntoIterator<Item = List>) {
        self.lists.extend(lists);
    }

    /// Records what the member `id` knows at first hand.
    pub(super) fn set_own(
        &mut self,
        id: MemberId,
        settings: &Settings,
        members: Vec<Member>,
        now: Instant,
        clock_ms: u64,
    ) {
        self.answers.insert(id, Answer { given: now, settings: Some(settings.clone()), clock_ms: Some(clock_ms) });
        self.set_members(members);
    }

    fn set_members(&mut self, members: Vec<Member>) {
        self.answers.retain(|id, _| members.iter().any(|member| member.id == *id));
        self.members = members;
        let named: BTreeSet<_> = self.answers.values().flat_map(|answer| list_ids(&answer.settings)).collect();
        self.lists.retain(|id, _| named.contains(id));
    }
}

fn policy(settings: &Option<Settings>) -> Option<&Policy> {
    settings.as_ref()?.policy.as_ref()
}

fn list_id(settings: &Option<Settings>, side: Side) -> Option<u64> {
    Some(side(policy(settings)?)?.revocations_id).filter(|id| *id != 0)
}

fn list_ids(settings: &Option<Settings>) -> impl Iterator<Item = u64> {
    [CLIENTS, PEERS].into_iter().filter_map(|side| list_id(settings, side))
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
        heard.set_own(MemberId(id), &Settings { txn_ops_max, ..Default::default() }, members(ids), now, 0);
        heard.report(now, &[])
    }

    fn hear(heard: &mut Heard, report: CellSettings, asked: Instant) -> Vec<u32> {
        heard.merge(&report, "", asked);
        heard.take_members(report);
        heard.settings().iter().map(|(_, settings)| settings.txn_ops_max).collect()
    }

    #[test]
    fn a_member_counts_until_it_is_removed() {
        let (mut heard, now) = (Heard::default(), Instant::now());
        let a_day_later = now + Duration::from_secs(86_400);
        assert_eq!(hear(&mut heard, report_of(1, 10, &[1, 2], now), now), [10]);
        assert_eq!(hear(&mut heard, report_of(2, 20, &[1, 2], a_day_later), a_day_later), [10, 20]);
        assert_eq!(hear(&mut Heard::default(), heard.report(a_day_later, &[]), a_day_later), [10, 20]);
        assert_eq!(hear(&mut heard, report_of(2, 20, &[2], a_day_later), a_day_later), [20]);
    }

    #[test]
    fn a_key_counts_only_while_its_member_runs() {
        let (mut heard, start) = (Heard::default(), Instant::now());
        let mut keys_after = |id, jwt_key_id, seconds| {
            let settings = Settings { tokens: Tokens::Jwt.into(), jwt_key_id, ..Default::default() };
            heard.set_own(MemberId(id), &settings, members(&[1, 2]), start + Duration::from_secs(seconds), 0);
            Vec::from_iter(heard.running_keys())
        };
        assert_eq!(keys_after(1, 10, 0), [10]);
        assert_eq!(keys_after(2, 20, 2), [10, 20]);
        assert_eq!(keys_after(2, 20, 3), [20]);
        assert_eq!(keys_after(1, 10, 4), [10, 20]);
    }

    #[test]
    fn a_member_is_silent_only_compared_with_another() {
        let (mut heard, start, second) = (Heard::default(), Instant::now(), Duration::from_secs(1));
        heard.set_members(members(&[1, 2]));
        assert_eq!(heard.silent_for(second), []);
        for (id, seconds, silent) in [(1, 0, &[2][..]), (2, 1, &[]), (2, 2, &[1]), (1, 2, &[])] {
            heard.set_own(MemberId(id), &Settings::default(), members(&[1, 2]), start + seconds * second, 0);
            assert_eq!(heard.silent_for(second).iter().map(|id| id.0).collect::<Vec<_>>(), silent);
        }
    }

    #[test]
    fn the_members_time_is_the_median_of_their_clocks() {
        let (mut heard, start) = (Heard::default(), Instant::now());
        let mut time_after = |id, clock_ms, seconds| {
            let now = start + Duration::from_secs(seconds);
            let mut report = report_of(id, 0, &[1, 2, 3], now);
            report.members.iter_mut().for_each(|member| member.clock_ms = clock_ms);
            hear(&mut heard, report, now);
            heard.clock_ms(now)
        };
        assert_eq!(time_after(1, Some(50_000), 0), Some(50_000));
        assert_eq!(time_after(2, None, 0), None, "a member of 0.6.0 runs");
        assert_eq!(time_after(3, Some(900_000), 5), Some(55_000));
        assert_eq!(time_after(2, Some(0), 6), Some(56_000), "a member that is down still counts");
    }

    #[test]
    fn a_relay_that_was_cut_off_brings_no_old_value_back() {
        let (mut relay, mut fanout, start) = (Heard::default(), Heard::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        hear(&mut relay, report_of(1, 10, &[1], at(0)), at(0));
        assert_eq!(hear(&mut fanout, report_of(1, 20, &[1], at(5)), at(5)), [20]);
        assert_eq!(hear(&mut fanout, relay.report(at(9), &[]), at(9)), [20]);
        assert_eq!(hear(&mut relay, fanout.report(at(10), &[]), at(10)), [20]);
    }

    #[test]
    fn a_member_that_returns_to_an_earlier_release_no_longer_counts() {
        let (mut heard, now) = (Heard::default(), Instant::now());
        let mut report = report_of(1, 10, &[1], now);
        assert_eq!(hear(&mut heard, report.clone(), now), [10]);
        report.members[0].settings = None;
        assert!(hear(&mut heard, report, now + Duration::from_secs(1)).is_empty());
    }

    /// Returns the member 1, which revokes one serial number for clients in the list with that ID.
    fn revoking(serial: u8, now: Instant) -> Heard {
        let clients = Some(CertificateRules { revocations_id: serial.into(), ..Default::default() });
        let own = Settings { policy: Some(Policy { clients, ..Default::default() }), ..Default::default() };
        let members = vec![Member { id: MemberId(1), peer_urls: vec!["m1".into()], ..Default::default() }];
        let mut heard = Heard::default();
        heard.add_lists([(serial.into(), Arc::new([vec![serial]].into()))]);
        heard.set_own(MemberId(1), &own, members, now, 0);
        heard
    }

    fn revoked(heard: &Heard) -> Vec<u8> {
        heard.revoked(CLIENTS).iter().flat_map(|list| list.iter().flatten().copied()).collect()
    }

    #[test]
    fn a_revocation_list_travels_once_and_ends_with_its_answer() {
        let (mut fanout, start) = (Heard::default(), Instant::now());
        for (seconds, serial, sent) in [(0, 7, 1), (1, 7, 0), (2, 8, 1)] {
            let now = start + Duration::from_secs(seconds);
            let report = revoking(serial, now).report(now, &fanout.list_ids());
            assert_eq!(report.revocations.len(), sent);
            hear(&mut fanout, report, now);
            assert_eq!((revoked(&fanout), fanout.list_ids()), (vec![serial], vec![serial.into()]));
            assert!(fanout.revoked(PEERS).is_empty());
        }
        let later = start + Duration::from_secs(3);
        hear(&mut fanout, revoking(7, later).report(later, &[7]), later);
        assert_eq!(revoked(&fanout), [8], "an answer without its list doesn't count");
    }

    #[test]
    fn only_the_member_itself_can_say_that_it_has_no_policy() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut heard = revoking(7, start);
        let mut report = CellSettings { has_policies: false, ..heard.report(start, &[7]) };
        report.members[0].settings = Some(Settings::default());
        heard.merge(&report, "relay", start + second);
        assert_eq!(revoked(&heard), [7]);
        heard.merge(&report, "m1", start + second);
        assert!(revoked(&heard).is_empty());
    }
}
