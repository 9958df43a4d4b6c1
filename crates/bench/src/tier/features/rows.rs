//! The rows, in groups that each get fresh servers.
//!
//! A row's call returns the number of keys or events in its answer. Its name has no comma, so that `--rows` can list it.

mod auth;
mod commands;
mod http;
mod keys;
mod leases;
mod upkeep;
mod watches;

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;

use super::stopwatch::Cost;
use super::store::{Login, Size, Store};

/// Rows that run in order on the same servers.
pub(super) struct Group {
    pub(super) name: &'static str,
    pub(super) login: Login,
    pub(super) size: Size,
    pub(super) rows: Vec<Row>,
}

/// One use of a feature.
pub(super) struct Row {
    pub(super) name: String,
    pub(super) run: Box<Run>,
}

type Run = dyn Fn(&Store) -> LocalBoxFuture<'_, anyhow::Result<Cost>>;

/// Returns the rows whose names begin with one of `wanted`, or all rows if that is empty.
pub(super) fn select(size: Size, wanted: &[String]) -> anyhow::Result<Vec<Group>> {
    let group = |name, login, rows: Vec<Row>| {
        let rows = rows.into_iter().map(|row| Row { name: format!("{name}/{}", row.name), ..row }).collect();
        Group { name, login, size, rows }
    };
    let mut groups = vec![
        group("range", Login::None, keys::ranges(size)),
        group("txn", Login::None, keys::txns(size)),
        group("write", Login::None, keys::writes(size)),
        group("watch", Login::None, watches::rows(size)),
        group("lease", Login::None, leases::leases(size)),
        group("lock", Login::None, leases::locks(size)),
        group("token", Login::Token, auth::with_password()),
        group("jwt", Login::Jwt, auth::with_password()),
        group("certificate", Login::Certificate, auth::with_certificate()),
        group("upkeep", Login::None, upkeep::rows(size)),
        group("http", Login::None, http::rows(size)),
        group("command", Login::None, commands::rows()),
    ];
    for start in wanted {
        let is_known = groups.iter().flat_map(|group| &group.rows).any(|row| row.name.starts_with(start));
        anyhow::ensure!(is_known, "no row's name begins with {start:?}; try a group, such as \"range/\"");
    }
    for group in &mut groups {
        group.rows.retain(|row| wanted.is_empty() || wanted.iter().any(|start| row.name.starts_with(start)));
    }
    groups.retain(|group| !group.rows.is_empty());
    Ok(groups)
}

/// A row that prepares its call, and then measures it.
fn row(name: &str, run: impl AsyncFn(&Store) -> anyhow::Result<Cost> + 'static) -> Row {
    let run = Rc::new(run);
    let run: Box<Run> = Box::new(move |store| {
        let run = Rc::clone(&run);
        Box::pin(async move { run(store).await })
    });
    Row { name: name.to_owned(), run }
}

/// A row whose call needs no preparation.
fn repeated(name: &str, call: impl AsyncFn(&Store) -> anyhow::Result<usize> + 'static) -> Row {
    row(name, async move |store| store.cpu.repeat(async || call(store).await).await)
}
