use std::sync::Arc;

use super::*;
use crate::service::gateway::tests::{Confirms, gateway};

#[tokio::test]
async fn a_caller_that_is_no_longer_polled_holds_up_no_other() {
    let (gateway, _dir) = gateway(Arc::new(Confirms(Arc::default()))).await;
    let (mut stalled, _) = gateway.close(Revision(70));
    assert!((&mut stalled).now_or_never().is_none());
    let (joined, is_new) = gateway.close(Revision(80));
    assert_eq!((joined.await, is_new), (Err(Fault::NoLeader), false));
    assert!(gateway.close(Revision(80)).1, "the command has ended, though its first caller doesn't know");
    gateway.fanout().stop();
}
