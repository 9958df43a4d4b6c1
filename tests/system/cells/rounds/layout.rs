//! The cells, and the keys and ranges that the rounds use.

use std::ops::Range;

/// The names of the cells. All but the home begin with the keys that have their name as a prefix.
pub(super) const CELLS: [&str; 3] = ["home", "b", "c"];
pub(super) const GATEWAYS: usize = 2;
/// The prefixes of all keys.
pub(super) const FOLDERS: [&str; 5] = ["a/", "b1/", MOVED, "b3/", "c/"];
/// The folder that moves. It leaves a hole in the range of its first cell.
pub(super) const MOVED: &str = "b2/";

/// One key, or a range of keys, as etcd's API names them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) key: String,
    /// Empty for a single key.
    pub(super) end: String,
}

impl Span {
    pub(super) fn key(key: &str) -> Self {
        Self { key: key.to_owned(), end: String::new() }
    }

    pub(super) fn range(range: Range<&str>) -> Self {
        Self { key: range.start.to_owned(), end: range.end.to_owned() }
    }

    pub(super) fn folder(folder: &str) -> Self {
        Self::range(folder..&folder.replace('/', "0"))
    }

    pub(super) fn all() -> Self {
        Self::range("a".."d")
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        key == self.key || (self.key.as_str()..self.end.as_str()).contains(&key)
    }

    /// Whether the span has keys in `folder`.
    pub(super) fn touches(&self, folder: &str) -> bool {
        self.key.starts_with(folder) || self.contains(folder)
    }
}

/// The keys of one round. Each round has its own, so a write that arrives very late can't confuse the next one.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    /// The keys that the clients keep writing.
    pub(super) busy: Vec<String>,
    /// One key in each folder that is written only at the start.
    pub(super) quiet: Vec<String>,
}

impl Keys {
    pub(super) fn of_round(round: u64) -> Self {
        let named = |name: &str| FOLDERS.map(|folder| format!("{folder}{round}/{name}")).to_vec();
        Self { busy: [named("x"), named("y")].concat(), quiet: named("quiet") }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &String> {
        self.busy.iter().chain(&self.quiet)
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.all().any(|ours| ours == key)
    }

    /// The quiet key of the folder that moves.
    pub(super) fn quiet_and_moved(&self) -> &str {
        self.quiet.iter().find(|key| key.starts_with(MOVED)).unwrap()
    }
}

/// The ranges that clients list and watch: within a cell, over several cells, and with or without the moved folder.
pub(super) fn ranges() -> Vec<Span> {
    let wide = [Span::range("b".."c"), Span::range("a".."b2"), Span::range("b3".."d"), Span::all()];
    ["a/", "b1/", MOVED, "c/"].into_iter().map(Span::folder).chain(wide).collect()
}
