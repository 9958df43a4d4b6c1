//! Clients that never repeat a call. Each put has a key of its own, so a second run shows as version 2.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::until;
use tokio::task::JoinSet;
use tonic::Status;

use crate::gateway::support::client::Client;

const WRITERS_PER_CLIENT: usize = 3;
const PAUSE: Duration = Duration::from_millis(15);

/// Each put's key, with its revision or error.
pub(crate) type Answers = Vec<(String, Result<i64, Status>)>;

pub(crate) struct Writers {
    tasks: JoinSet<Answers>,
    acknowledged: Vec<Arc<AtomicUsize>>,
    is_over: Arc<AtomicBool>,
}

impl Writers {
    /// Returns once each client has written. Keys are `CLIENT/WRITER/NUMBER`.
    pub(crate) async fn start(clients: &[Client]) -> Self {
        let mut writers = Self { tasks: JoinSet::new(), acknowledged: Vec::new(), is_over: Arc::default() };
        for (at, client) in clients.iter().enumerate() {
            writers.acknowledged.push(Arc::default());
            for writer in 0..WRITERS_PER_CLIENT {
                let (client, is_over) = (client.clone(), writers.is_over.clone());
                let acknowledged = writers.acknowledged[at].clone();
                writers.tasks.spawn(async move {
                    let mut answers = Answers::new();
                    while !is_over.load(Ordering::Relaxed) {
                        let key = format!("{at}/{writer}/{}", answers.len());
                        let answer = client.put(&key, 1).await;
                        acknowledged.fetch_add(answer.is_ok().into(), Ordering::Relaxed);
                        answers.push((key, answer));
                        tokio::time::sleep(PAUSE).await;
                    }
                    answers
                });
            }
        }
        writers.go_on().await;
        writers
    }

    /// Waits until each client has written several more times.
    pub(crate) async fn go_on(&self) {
        let wanted: Vec<_> =
            self.acknowledged.iter().map(|it| it.load(Ordering::Relaxed) + 3 * WRITERS_PER_CLIENT).collect();
        for (at, (count, wanted)) in self.acknowledged.iter().zip(wanted).enumerate() {
            until(&format!("client {at} writes"), async || count.load(Ordering::Relaxed) >= wanted).await;
        }
    }

    /// Checks that each acknowledged put is stored at its revision, and that no put has run twice.
    pub(crate) async fn finish(self, reader: &Client) -> Answers {
        self.is_over.store(true, Ordering::Relaxed);
        let answers = self.tasks.join_all().await.concat();
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), keys_only: true, ..Default::default() };
        let stored: pb::RangeResponse = reader.call("KV/Range", &all).await.unwrap();
        let stored: BTreeMap<_, _> = stored.kvs.iter().map(|kv| (&kv.key[..], kv)).collect();
        for (key, answer) in &answers {
            let stored = stored.get(key.as_bytes());
            assert!(stored.is_none_or(|kv| kv.version == 1), "{key} has run twice: {answer:?}");
            if let Ok(revision) = answer {
                assert_eq!(stored.map(|kv| kv.mod_revision), Some(*revision), "{key}");
            }
        }
        answers
    }

    pub(super) async fn finish_without_failure(self, reader: &Client) {
        self.go_on().await;
        let mut failed = self.finish(reader).await;
        failed.retain(|(_, answer)| answer.is_err());
        assert!(failed.is_empty(), "{failed:?}");
    }
}
