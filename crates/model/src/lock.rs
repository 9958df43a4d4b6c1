//! Recognizes the keys of locks and elections by the names that etcd and its clients give them.

use crate::LeaseId;

/// The kind of lock that a key holds or waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lock {
    /// A mutex or an election: `NAME/LEASE`, with the lease's ID in hex. It queues by create revision.
    Exclusive,
    /// The Go client's `RWMutex`: `NAME/read/TIME` or `NAME/write/TIME`. It queues by mod revision.
    ReadWrite,
}

impl Lock {
    /// Returns `None` for any other key.
    #[must_use]
    pub fn of(key: &[u8], lease: LeaseId) -> Option<Self> {
        if lease == LeaseId(0) {
            return None;
        }
        let mut parts = key.rsplit(|byte| *byte == b'/');
        let last = str::from_utf8(parts.next()?).ok()?;
        match parts.next()? {
            _ if i64::from_str_radix(last, 16) == Ok(lease.0) => Some(Self::Exclusive),
            b"read" | b"write" if last.parse::<u64>().is_ok() => Some(Self::ReadWrite),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_needs_its_name_and_its_lease() {
        for (key, lease, expected) in [
            ("/job/ff", 255, Some(Lock::Exclusive)),
            ("/table/write/1798761600000000000", 255, Some(Lock::ReadWrite)),
            ("/table/read/1798761600000000000", 0, None),
            ("/table/read/all", 255, None),
            ("/job/ff", 254, None),
            ("/job/0", 0, None),
            ("ff", 255, None),
        ] {
            assert_eq!(Lock::of(key.as_bytes(), LeaseId(lease)), expected, "{key}");
        }
    }
}
