//! Records where a clock jumped backwards, because a restore by time can't distinguish the two sides of such a jump.

use tailwater_api::archive::{ClockJump, Segment};

use crate::{Archive, ArchiveError, format_time};

/// Maximum clock skew between two machines that doesn't trigger a warning.
const SKEW_MAX_MS: u64 = 1000;
/// If a clock jumps back at least this far, any of its earlier readings may have been wrong.
const WRONG_MIN_MS: u64 = 60_000;
/// Maximum number of jumps to record. Beyond that, the oldest are merged.
const JUMPS_MAX: usize = 8;

/// Returns an incarnation's clock jumps up to the end of `next`, the segment that follows `head`.
pub(crate) fn jumps(head: &Segment, next: &Segment) -> Vec<ClockJump> {
    let mut jumps = head.clock_jumps.clone();
    let end = next.to.unwrap_or_default();
    let mut add = |from_ms: u64, to_ms: u64, revision| {
        if to_ms > 0 && from_ms.saturating_sub(to_ms) > SKEW_MAX_MS {
            jumps.push(ClockJump { from_ms, to_ms, revision });
        }
        to_ms
    };
    let stamps =
        next.entries.iter().map(|entry| (entry.clock_ms, entry.revision)).chain([(end.clock_ms, end.revision)]);
    stamps.fold(head.to.unwrap_or_default().clock_ms, |before, (stamp, revision)| add(before, stamp, revision));
    add(head.as_of_ms, next.as_of_ms, end.revision);
    while jumps.len() > JUMPS_MAX {
        let oldest = jumps.remove(0);
        (jumps[0].from_ms, jumps[0].to_ms) = (jumps[0].from_ms.max(oldest.from_ms), jumps[0].to_ms.min(oldest.to_ms));
    }
    jumps
}

impl Archive {
    /// Returns a warning if an incarnation's clocks passed `time` more than once, or may have been running ahead at
    /// that time.
    pub(crate) async fn warning_about(&self, incarnation: u64, time: u64) -> Result<Option<String>, ArchiveError> {
        let jumps = match self.head(incarnation).await {
            Err(ArchiveError::Object { .. }) => Vec::new(),
            head => head?.unwrap_or_default().clock_jumps,
        };
        let since = |jump: &ClockJump| if jump.from_ms.abs_diff(jump.to_ms) >= WRONG_MIN_MS { 0 } else { jump.to_ms };
        Ok(jumps.iter().find(|jump| (since(jump)..=jump.from_ms).contains(&time)).map(|jump| {
            format!(
                "a clock went back from {} to {} at revision {}, so this time may match more than one revision; find \
                 the right one with `tailwater archive history`, and use --revision",
                format_time(jump.from_ms),
                format_time(jump.to_ms),
                jump.revision
            )
        }))
    }
}
