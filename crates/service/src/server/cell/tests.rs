use std::sync::Arc;

use super::*;
use crate::server::tests::{Confirms, server};

#[tokio::test]
async fn a_caller_that_is_no_longer_polled_holds_up_no_other() {
    let (server, _dir) = server(Arc::new(Confirms(Arc::default()))).await;
    let (mut stalled, _) = server.close(Revision(70));
    assert!((&mut stalled).now_or_never().is_none());
    let (joined, is_new) = server.close(Revision(80));
    assert_eq!((joined.await, is_new), (Err(Fault::NoLeader), false));
    assert!(server.close(Revision(80)).1, "the command has ended, though its first caller doesn't know");
    server.fanout().stop();
}
