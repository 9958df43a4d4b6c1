//! Quiet watches on stores of release 0.2.0, which kept no summary of the deletes that it compacted.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use tailwater_testkit::until;
use tailwater_tests::metric;

use super::fixture::Fixture;
use crate::watches::quiet::{assert_only_quiet_watches_resume, change_and_compact, prefix, resumes};

const RESUMING: &str = "--resume-quiet-watches=true";

/// Such a store doesn't tell whether it was restored lately.
#[tokio::test]
async fn no_quiet_watch_resumes_for_a_day_after_the_upgrade() {
    let fixture = Fixture::unpack("0.2.0", "compacted");
    let [member] = fixture.start(["compacted"], &[RESUMING]).await;
    assert!(!resumes(&member.client(), fixture.facts["start"].as_i64().unwrap(), prefix("b/quiet")).await);
    let start = change_and_compact(&member.client()).await;
    assert!(!resumes(&member.client(), start, prefix("b/quiet")).await);
    let suspended = async || metric(&member.url, "tailwater_fanout_quiet_watches_suspended_seconds").await.ok();
    until("a day is left", async || suspended().await.is_some_and(|it| (86_000.0..=86_400.0).contains(&it))).await;
}

#[tokio::test]
async fn deletes_that_were_compacted_during_a_rollback_are_not_taken_for_none() {
    let fixture = Fixture::unpack("0.2.0", "rollback");
    let [member] = fixture.start(["rolled-back"], &[RESUMING]).await;
    assert!(!resumes(&member.client(), fixture.facts["start"].as_i64().unwrap(), prefix("b/brief")).await);
    let start = change_and_compact(&member.client()).await;
    assert_only_quiet_watches_resume(&member.client(), start).await;
}
