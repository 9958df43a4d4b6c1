//! Waits for conditions.

use std::time::{Duration, Instant};

/// How long a test waits for something that must happen. It guards against hangs, and says nothing about speed.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Yields the pauses between attempts until [`PATIENCE`] has passed. The pauses get longer over time, so that a short
/// wait ends promptly and a long one costs little.
pub(crate) fn pauses() -> impl Iterator<Item = Duration> {
    let begun = Instant::now();
    std::iter::repeat_with(move || begun.elapsed())
        .take_while(|waited| *waited < PATIENCE)
        .map(|waited| (waited / 8).clamp(Duration::from_micros(50), Duration::from_millis(50)))
}

/// Blocks until `ask` returns a value, or returns `None` after [`PATIENCE`].
pub(crate) fn poll<T>(mut ask: impl FnMut() -> Option<T>) -> Option<T> {
    for pause in pauses() {
        if let Some(answer) = ask() {
            return Some(answer);
        }
        std::thread::sleep(pause);
    }
    None
}

/// Blocks the thread until `holds` returns true.
///
/// # Panics
/// After [`PATIENCE`], with `what` in the message.
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    assert!(poll(|| holds().then_some(())).is_some(), "timed out: {what}");
}

/// Waits until `holds` returns true.
///
/// # Panics
/// After [`PATIENCE`], with `what` in the message.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    eventually(what, async || holds().await.then_some(())).await;
}

/// Waits until `ask` returns a value.
///
/// # Panics
/// After [`PATIENCE`], with `what` in the message.
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    for pause in pauses() {
        if let Ok(Some(answer)) = tokio::time::timeout(PATIENCE, ask()).await {
            return answer;
        }
        tokio::time::sleep(pause).await;
    }
    panic!("timed out: {what}");
}
