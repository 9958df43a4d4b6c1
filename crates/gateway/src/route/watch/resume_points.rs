//! Tracks the revisions from which the client of a routed stream would resume, for [`OpenWatches`].

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_api::etcdserverpb as pb;
use tailwater_fanout::Fanout;
use tailwater_model::{KeyRange, Revision};
use tailwater_rpc::open_watches::{Entered, OpenWatches};

use super::range_of;
use crate::route::response::{ResponseHead, event_ends};

pub(super) struct ResumePoints {
    /// By the client's watch ID.
    watchers: Arc<Mutex<BTreeMap<i64, ResumePoint>>>,
    _entered: Entered,
}

#[derive(Clone)]
pub(super) struct ResumePoint {
    range: KeyRange,
    /// 0 until a watcher without a start revision has been created.
    start: i64,
    progress_notify: bool,
}

impl ResumePoint {
    pub(super) fn of(create: &pb::WatchCreateRequest) -> Self {
        Self { range: range_of(create), start: create.start_revision, progress_notify: create.progress_notify }
    }
}

impl ResumePoints {
    /// Without a `fanout` in this process, only a last progress notification proves that a watcher can resume.
    pub(super) fn enter(open: &OpenWatches, fanout: Option<Fanout>) -> Self {
        let watchers = Arc::<Mutex<BTreeMap<i64, ResumePoint>>>::default();
        let checked = watchers.clone();
        let entered = open.enter(move |gets_last_progress| {
            let points: Vec<_> = checked.lock().values().cloned().collect();
            let mut untold = points.iter().filter(|point| !(gets_last_progress && point.progress_notify));
            untold.all(|point| fanout.as_ref().is_some_and(|it| it.can_resume(&point.range, Revision(point.start))))
        });
        Self { watchers, _entered: entered }
    }

    pub(super) fn add(&self, watch_id: i64, point: ResumePoint) {
        self.watchers.lock().insert(watch_id, point);
    }

    /// Records a response to the client.
    pub(super) fn on_response(&self, message: &[u8], head: &ResponseHead, watch_id: i64) {
        let mut watchers = self.watchers.lock();
        let Some(point) = watchers.get_mut(&watch_id) else { return };
        if head.is_canceled {
            watchers.remove(&watch_id);
        } else if !head.is_created {
            point.start = event_ends(message, head).last().map_or(head.revision, |(last, _)| last) + 1;
        } else if point.start == 0 {
            point.start = head.revision;
        }
    }
}
