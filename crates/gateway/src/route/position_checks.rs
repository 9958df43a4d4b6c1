//! Lets the streams to one replica share the calls that check its position. Under writes, each new watch needs one.

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, WeakShared};
use parking_lot::Mutex;
use tailwater_rpc::position::Place;
use tailwater_rpc::status::Fault;

/// The check under way may have begun too early for a stream, but the one after it can't have.
const JOINED_MAX: usize = 2;

type Check = BoxFuture<'static, Result<Place, Fault>>;

/// The check under way. Any stream that waits for it drives it, so a stalled client delays nobody.
#[derive(Default)]
pub(super) struct PositionChecks(Mutex<Option<WeakShared<Check>>>);

impl PositionChecks {
    /// Returns a position that the replica has reached, at or above `wanted`. Runs the check `own` unless another
    /// stream's check shows that. Only its own check can fail a stream.
    pub(super) async fn reach(
        &self,
        wanted: Place,
        own: impl Future<Output = Result<Place, Fault>> + Send + 'static,
    ) -> Result<u64, Fault> {
        for _ in 0..JOINED_MAX {
            let under_way = self.0.lock().as_ref().and_then(WeakShared::upgrade);
            let Some(check) = under_way.filter(|check| check.peek().is_none()) else { break };
            if let Ok(reached) = check.await
                && reached.history == wanted.history
                && reached.position >= wanted.position
            {
                return Ok(reached.position.0);
            }
        }
        let check = own.boxed().shared();
        *self.0.lock() = check.downgrade();
        check.await.map(|reached| reached.position.0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::future::join_all;
    use tailwater_model::Position;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_share_a_check_only_if_it_reaches_their_position() {
        let checks = PositionChecks::default();
        let calls = Arc::new(Mutex::new(Vec::new()));
        let reach = |position| {
            let place = Place { position: Position(position), ..Place::default() };
            let calls = calls.clone();
            checks.reach(place, async move {
                calls.lock().push(position);
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
                Ok(place)
            })
        };
        let wanted = [5, 5, 5, 9, 9, 9];
        assert_eq!(join_all(wanted.map(reach)).await, wanted.map(Ok));
        assert_eq!(*calls.lock(), [5, 9]);
    }
}
