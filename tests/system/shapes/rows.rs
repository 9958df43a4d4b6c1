//! The table. Each row is a script that calls one method at the node under test.

mod administration;
mod keys;
mod leases;
mod locks;

use std::collections::BTreeSet;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use prost::Message;

use super::run::{METHODS, Outcome, Run};

type Script = Box<dyn for<'a> Fn(&'a Run) -> LocalBoxFuture<'a, Outcome>>;

pub(super) struct Row {
    /// The method, such as `KV/Put`. If it has several rows, a comma and the case follow.
    pub(super) name: &'static str,
    /// The user who makes the tested calls.
    pub(super) user: &'static str,
    pub(super) kind: Kind,
    /// The error with which the call is refused at the leader, if the row is about one.
    pub(super) refusal: Option<&'static str>,
    pub(super) script: Script,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The call is answered at once.
    Short,
    /// The call waits or streams, so it can also begin long before a node is lost.
    Lasting,
    /// The row would disturb others, so no node is lost during it. For example, a change of users outdates all JWTs.
    Alone,
}

impl Row {
    fn new(name: &'static str, script: impl AsyncFn(&Run) -> Outcome + 'static) -> Self {
        let script = Rc::new(script);
        let script: Script = Box::new(move |run| {
            let script = script.clone();
            Box::pin(async move { script(run).await })
        });
        Self { name, user: "right", kind: Kind::Short, refusal: None, script }
    }

    /// Returns a row that only makes one call.
    fn call(name: &'static str, request: impl Message + Clone + 'static) -> Self {
        Self::new(name, async move |run| run.call(request.clone()).await.map(drop))
    }

    fn by_root(self) -> Self {
        Self { user: "root", ..self }
    }

    fn lasting(self) -> Self {
        Self { kind: Kind::Lasting, ..self }
    }

    fn alone(self) -> Self {
        Self { kind: Kind::Alone, ..self }
    }

    /// Expects an error that contains `text`.
    fn refused(self, text: &'static str) -> Self {
        Self { refusal: Some(text), ..self }
    }

    pub(super) fn method(&self) -> &'static str {
        self.name.split(',').next().unwrap()
    }
}

/// The rows of `keys` come last, because their large values would slow down each snapshot and hash.
pub(super) fn rows() -> Vec<Row> {
    [administration::rows(), leases::rows(), locks::rows(), keys::rows()].into_iter().flatten().collect()
}

#[test]
fn every_method_has_a_row_that_runs_while_a_node_is_lost() {
    let covered: BTreeSet<_> = rows().iter().filter(|row| row.kind != Kind::Alone).map(Row::method).collect();
    let missing: Vec<_> = METHODS.keys().filter(|method| !covered.contains(method.as_str())).collect();
    assert!(missing.is_empty(), "tests/system/shapes/rows has no row for {missing:?}");
}
