//! The ways in which a leader is lost.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{FailoverBug, World, id_of};
use crate::member::listed;
use crate::processes::MEMBERS;
use crate::violation::{Checked, Guarantee, broken, check};

const TICK: Duration = Duration::from_millis(100);
const STORM_FOR: Duration = Duration::from_secs(8);
/// Room for about five outcomes.
const FEW_OUTCOMES_BYTES: usize = 256;

impl World {
    /// Waits until all members know the same leader, and that one serves.
    pub(super) async fn steady_leader(&self) -> Checked<usize> {
        for _ in 0..200 {
            let is_known =
                |leader| (0..MEMBERS).all(|it| self.replica(it).is_some_and(|it| it.status().leader == leader));
            if let Some(leader) = (0..MEMBERS).find(|leader| is_known(id_of(*leader)))
                && self.is_served().await
            {
                sleep(self.stage.millis(300, 500)).await;
                return Ok(leader);
            }
            sleep(TICK).await;
        }
        broken(Guarantee::Live, "the members don't agree on a leader")
    }

    async fn is_served(&self) -> bool {
        self.processes.ask_leader(&self.stage, async |leader| leader.barrier().await.is_ok()).await == Some(true)
    }

    pub(super) async fn single_faults(&self) -> Checked {
        self.breaks_streams.set(true);
        sleep(10 * TICK).await;
        self.breaks_streams.set(false);

        let crashed = self.steady_leader().await?;
        self.crash(crashed, Duration::from_secs(1)).await?;
        let noticed = Instant::now();
        while !self.is_served().await {
            check(noticed.elapsed() < 3 * TICK, Guarantee::Live, || "no leader three ticks after a crash".to_owned())?;
            sleep(TICK / 10).await;
        }

        let leader = self.steady_leader().await?;
        let term = || self.replica(leader).map(|replica| replica.status().term);
        let before = term();
        self.suspect(crashed, leader);
        sleep(5 * TICK).await;
        check(term() == before, Guarantee::Live, || "one member's false suspicion has changed the term".to_owned())?;

        self.transfer(leader);
        sleep(5 * TICK).await;

        let silent_for = self.stage.millis(2500, 3500);
        self.processes.cut(self.steady_leader().await?, silent_for);
        sleep(silent_for).await;
        self.steady_leader().await.map(drop)
    }

    /// Keeps two members down, or all three, for longer than it takes to find a route broken.
    pub(super) async fn lose_quorum(&self) -> Checked {
        let (first, down_for) = (self.stage.index(MEMBERS), self.stage.millis(3000, 5000));
        for member in first..first + 2 + self.stage.index(2) {
            self.crash(member % MEMBERS, down_for).await?;
        }
        sleep(down_for).await;
        Ok(())
    }

    pub(super) async fn storm(&self) -> Checked {
        let keeps_few = self.bug.map_or_else(|| self.stage.chance(500), |bug| bug == FailoverBug::ClaimsComplete);
        let end = Instant::now() + STORM_FOR;
        while Instant::now() < end {
            sleep(self.stage.millis(100, 900)).await;
            if keeps_few {
                for running in self.processes.members.borrow_mut().iter_mut().filter_map(|it| it.running.as_mut()) {
                    running.parts.limit_outcomes(FEW_OUTCOMES_BYTES);
                    running.parts.limit_refusals(1);
                }
            }
            let leads = |member: &usize| self.replica(*member).is_some_and(|it| it.status().leader == id_of(*member));
            let leader = (0..MEMBERS).find(leads).filter(|_| self.stage.chance(800));
            let member = leader.unwrap_or_else(|| self.stage.index(MEMBERS));
            if self.has_fanouts() && self.stage.chance(400) {
                self.cut_route(member, self.stage.millis(50, 6000));
                continue;
            }
            match self.stage.index(8) {
                0 => self.crash(member, self.stage.millis(0, 1000)).await?,
                1 => self.processes.cut(member, self.stage.millis(100, 2500)),
                2 => (0..MEMBERS).for_each(|other| self.suspect(other, member)),
                _ => self.transfer(member),
            }
        }
        if self.stage.chance(300) { self.restore() } else { Ok(()) }
    }

    /// Returns once the others have seen the member's streams end, in any order.
    async fn crash(&self, member: usize, down_for: Duration) -> Checked {
        self.stage.trace(|| format!("member {member} crashes"));
        self.observe()?;
        if let Some(replica) = self.replica(member).filter(|_| self.in_storm(500)) {
            // After a flush, the next run doesn't replay the entries, and so doesn't learn their outcomes.
            replica.event_log().flush().expect("the world's directory can be written");
        }
        self.processes.keep_down(&self.stage, member, down_for);
        // The last messages arrive before the end of their stream.
        sleep(TICK / 5).await;
        let first = self.stage.index(MEMBERS);
        for other in first..first + MEMBERS {
            sleep(self.stage.millis(0, 30)).await;
            self.suspect(other % MEMBERS, member);
        }
        Ok(())
    }

    fn suspect(&self, member: usize, leader: usize) {
        if let Some(replica) = self.replica(member) {
            replica.report_disconnected(id_of(leader));
        }
    }

    fn transfer(&self, leader: usize) {
        let to = id_of((leader + 1 + self.stage.index(MEMBERS - 1)) % MEMBERS);
        if let Some(replica) = self.replica(leader) {
            self.processes.spawn(leader, async move { drop(replica.move_leader(to).await) });
        }
    }

    /// Restores all members from a backup that has every applied write.
    fn restore(&self) -> Checked {
        self.stage.trace(|| "the cell is restored".to_owned());
        self.observe()?;
        let truth = self.truth.borrow();
        let cell: Vec<_> = (1..=MEMBERS as u64).map(listed).collect();
        for member in 0..MEMBERS {
            self.processes.keep_down(&self.stage, member, TICK);
            let restored = self.processes.members.borrow_mut()[member].restore(&truth, truth.revision(), &cell, &[]);
            restored.expect("the world's directory can be written");
        }
        Ok(())
    }
}
