//! Tracks the cluster's members and their addresses.
//!
//! The member list may contain a stale address, and updating it requires a leader. So members also announce their
//! addresses to each other, and both sets of addresses are tried. An open connection to a member is shared with
//! requests that can't open their own.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use tailwater_model::{Member, MemberId};

use crate::Channel;

/// Limits on the addresses that a member may announce.
const HEARD_URLS_MAX: usize = 16;
const URL_BYTES_MAX: usize = 1024;

/// This node's current view of the cluster's members.
#[derive(Debug)]
pub struct Directory {
    cluster_id: u64,
    members: RwLock<Vec<Member>>,
    /// The URLs that each member has announced as its own.
    heard: RwLock<HashMap<MemberId, Vec<String>>>,
    /// Open connections to members, each with a sequence number.
    open: RwLock<HashMap<MemberId, (u64, Channel)>>,
    last_open: AtomicU64,
}

/// A guard that keeps a connection shared until it is dropped.
#[derive(Debug)]
pub(crate) struct SharedConnection<'a> {
    directory: &'a Directory,
    id: MemberId,
    number: u64,
}

impl Drop for SharedConnection<'_> {
    fn drop(&mut self) {
        let mut open = self.directory.open.write();
        // A newer connection may already have replaced this one.
        if open.get(&self.id).is_some_and(|(number, _)| *number == self.number) {
            open.remove(&self.id);
        }
    }
}

impl Directory {
    /// Creates an empty directory.
    #[must_use]
    pub fn new(cluster_id: u64) -> Self {
        Self {
            cluster_id,
            members: RwLock::default(),
            heard: RwLock::default(),
            open: RwLock::default(),
            last_open: AtomicU64::new(0),
        }
    }

    /// Returns the cluster ID.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Replaces the member list.
    pub fn set_members(&self, members: &[Member]) {
        *self.members.write() = members.to_vec();
    }

    /// Returns a copy of the member list.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.members.read().clone()
    }

    /// Records the URLs that a member has announced.
    pub fn hear(&self, id: MemberId, urls: &[String]) {
        let urls: Vec<_> = urls.iter().filter(|url| url.len() <= URL_BYTES_MAX).take(HEARD_URLS_MAX).cloned().collect();
        if self.heard.read().get(&id) != Some(&urls) {
            self.heard.write().insert(id, urls);
        }
    }

    /// Returns the URLs that a member has announced.
    pub(crate) fn announced_urls(&self, id: MemberId) -> Vec<String> {
        self.heard.read().get(&id).cloned().unwrap_or_default()
    }

    /// Makes a connection to a member available to other requests.
    pub(crate) fn share(&self, id: MemberId, connection: Channel) -> SharedConnection<'_> {
        let number = self.last_open.fetch_add(1, Ordering::Relaxed);
        self.open.write().insert(id, (number, connection));
        SharedConnection { directory: self, id, number }
    }

    /// Returns the shared connection to a member, if one is open.
    pub(crate) fn connection(&self, id: MemberId) -> Option<Channel> {
        self.open.read().get(&id).map(|(_, connection)| connection.clone())
    }

    /// Returns a member's URLs from the member list, followed by those it announced. Empty for an unknown member.
    #[must_use]
    pub fn peer_urls(&self, id: MemberId) -> Vec<String> {
        let members = self.members.read();
        let mut urls =
            members.iter().find(|member| member.id == id).map(|member| member.peer_urls.clone()).unwrap_or_default();
        drop(members);
        let heard = self.heard.read();
        for url in heard.get(&id).into_iter().flatten() {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_include_listed_and_announced_addresses() {
        let (directory, id) = (Directory::new(1), MemberId(7));
        let url = |port: usize| format!("http://10.0.0.7:{port}");
        directory.hear(id, &[url(2)]);
        assert_eq!(directory.peer_urls(id), [url(2)]);
        directory.set_members(&[Member { id, peer_urls: vec![url(1)], ..Member::default() }]);
        assert_eq!(directory.peer_urls(id), [url(1), url(2)]);
        directory.hear(id, &[url(1)]);
        assert_eq!(directory.peer_urls(id), [url(1)]);
        let many: Vec<_> = (0..100).map(url).chain(["x".repeat(2000)]).rev().collect();
        directory.hear(id, &many);
        assert!(directory.peer_urls(id).len() <= 1 + HEARD_URLS_MAX);
        assert!(directory.peer_urls(id).iter().all(|url| url.len() < 100));
    }
}
