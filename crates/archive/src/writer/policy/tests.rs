//! What writers delete and report when the store refuses the record of a retention.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_api::archive::{JournalRequest, JournalResponse};
use tailwater_model::Source;

use super::*;
use crate::{Archive, Feed, Keys, Objects, StoreError};

const WEEK: Duration = Duration::from_hours(7 * 24);
const DAYS_90: Duration = Duration::from_hours(90 * 24);

/// A store with room for only the record, or for nothing.
#[derive(Default)]
struct Store {
    record: Mutex<Option<Bytes>>,
    has_room: AtomicBool,
}

#[async_trait]
impl Objects for Store {
    async fn create(&self, name: &str, _: Bytes) -> Result<bool, StoreError> {
        panic!("{name} is created")
    }

    async fn put(&self, _: &str, object: Bytes) -> Result<(), StoreError> {
        if !self.has_room.load(Ordering::Relaxed) {
            return Err(StoreError("the bucket is full".into()));
        }
        *self.record.lock() = Some(object);
        Ok(())
    }

    async fn get(&self, _: &str) -> Result<Option<Bytes>, StoreError> {
        Ok(self.record.lock().clone())
    }

    async fn exists(&self, _: &str) -> Result<bool, StoreError> {
        Ok(self.record.lock().is_some())
    }

    async fn list(&self, _: &str, _: &str) -> Result<Vec<String>, StoreError> {
        Ok(Vec::new())
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        panic!("{names:?} are deleted")
    }
}

/// A node whose members have no flags for the archive.
#[derive(Clone, Default)]
struct Node {
    problem: Rc<RefCell<Option<String>>>,
}

#[async_trait(?Send)]
impl Feed for Node {
    async fn journal(&self, _: JournalRequest) -> Result<JournalResponse, String> {
        Err("no leader".into())
    }

    fn source(&self) -> Option<Arc<dyn Source>> {
        None
    }

    async fn run(&self, call: Box<dyn FnOnce() + Send>) {
        call();
    }

    async fn stop_writes(&self) -> Result<(), String> {
        Err("no leader".into())
    }

    fn now_ms(&self) -> u64 {
        0
    }

    fn show_problem(&self, problem: Option<String>) {
        self.problem.replace(problem);
    }
}

fn writer(store: &Arc<Store>, node: &Node, retention: Option<Duration>) -> Writer {
    let config = WriterConfig {
        id: 1,
        is_member: false,
        queue_bytes_max: 1 << 20,
        base_after_bytes: 1 << 20,
        retention_ms: retention.map(|age| age.as_secs() * 1000),
        retention_bytes: None,
    };
    Writer::new(Archive::new(store.clone(), Keys::default()), Box::new(node.clone()), config)
}

#[tokio::test(start_paused = true)]
async fn the_default_deletes_nothing_until_the_store_has_taken_a_segment() {
    let writer = writer(&Arc::default(), &Node::default(), None);
    writer.load_policy().await.expect("loaded");
    assert_eq!(writer.retention().age, None);
    writer.head.borrow_mut().message.writer_id = writer.config.id;
    assert_eq!(writer.retention().age, Some(WEEK));
}

#[tokio::test(start_paused = true)]
async fn a_refused_record_is_a_problem_until_it_is_stored() {
    let (store, node) = (Arc::<Store>::default(), Node::default());
    let flagged = writer(&store, &node, Some(DAYS_90));
    let is_shown = || node.problem.borrow().as_ref().is_some_and(|text| text.contains("can't be recorded"));
    let checks = async {
        sleep(Duration::from_mins(5)).await;
        assert!(is_shown(), "{:?}", node.problem);
        assert_eq!(flagged.retention().age, Some(DAYS_90), "a flag frees a full store");
        store.has_room.store(true, Ordering::Relaxed);
        sleep(Duration::from_mins(2)).await;
        assert!(!is_shown(), "{:?}", node.problem);
    };
    tokio::select! {
        () = checks => {}
        error = flagged.keep_policy() => panic!("{error}"),
        never = flagged.report() => match never {},
    }
    let other = writer(&store, &Node::default(), None);
    other.load_policy().await.expect("loaded");
    assert_eq!(other.retention().age, Some(DAYS_90));
}
