//! Reads key history, leases and other state from a snapshot or from the database in a data directory.

use aws_lc_rs::digest::{Context, SHA256};
use prost::Message;
use tailwater_api::cells::Table;
use tailwater_api::leasepb::Lease;
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::Quota;

use crate::bolt::{BoltFile, Bucket, Limits, ReadAt, ReadError, Rows};
use crate::schema::{Facts, FactsReader, RowError, RowKey, RowRevision, bucket};
use crate::writer::TRAILER_BYTES;

/// Maximum size of the metadata (`Facts`) held in memory. A Tailwater cluster's users and roles take at most half of
/// this limit.
const FACTS_BYTES_MAX: usize = 1 << 30;
/// The database size is always a multiple of this value. etcd relies on that to detect a snapshot's checksum trailer:
/// any remainder must be the trailer.
const SECTOR_BYTES: u64 = 512;

/// Why a snapshot can't be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The database is corrupt, or an IO error occurred.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A row doesn't match etcd's schema.
    #[error(transparent)]
    Row(#[from] RowError),
    /// The database lacks a bucket that etcd always creates.
    #[error("bucket {0:?} is missing: this is not an etcd database")]
    NoBucket(&'static str),
    /// The users, roles, members and alarms take more space than they would in any real cluster.
    #[error("the snapshot's users, roles, members and alarms exceed the limit of {FACTS_BYTES_MAX} bytes")]
    FactsTooLong,
    /// The file has no trailer. It was copied from a data directory or is truncated.
    #[error("the SHA-256 checksum at the end of the file is missing: the file is not a snapshot, or is truncated")]
    NoTrailer,
    /// The checksum in the trailer doesn't match the file.
    #[error("the SHA-256 checksum does not match the database: the file is damaged")]
    Checksum,
}

/// An open snapshot, or a database from a data directory.
#[derive(Debug)]
pub struct SnapshotReader<R> {
    bolt: BoltFile<R>,
    bytes: u64,
}

impl<R: ReadAt> SnapshotReader<R> {
    /// Opens a snapshot without verifying its trailer or checking all of its pages.
    ///
    /// # Errors
    /// Fails if [`BoltFile::open`] does, or with [`SnapshotError::NoBucket`] if the file is not an etcd database.
    pub fn open(source: R, limits: Limits) -> Result<Self, SnapshotError> {
        let bytes = source.bytes().map_err(ReadError::Source)?;
        let bolt = BoltFile::open(source, limits)?;
        for name in [bucket::KEY, bucket::META] {
            bolt.bucket(name.as_bytes())?.ok_or(SnapshotError::NoBucket(name))?;
        }
        Ok(Self { bolt, bytes })
    }

    /// The underlying bbolt database.
    #[must_use]
    pub fn bolt(&self) -> &BoltFile<R> {
        &self.bolt
    }

    /// Whether the file's length indicates that it has a trailer.
    #[must_use]
    pub fn has_trailer(&self) -> bool {
        self.bytes % SECTOR_BYTES == TRAILER_BYTES
    }

    /// Reads the file once, and compares its SHA-256 with the trailer.
    ///
    /// # Errors
    /// Fails if the trailer is missing ([`SnapshotError::NoTrailer`]) or doesn't match ([`SnapshotError::Checksum`]),
    /// or if an IO error occurs ([`ReadError::Source`]).
    pub fn verify_trailer(&self) -> Result<(), SnapshotError> {
        if !self.has_trailer() {
            return Err(SnapshotError::NoTrailer);
        }
        let database_bytes = self.bytes - TRAILER_BYTES;
        let mut digest = Context::new(&SHA256);
        let mut piece = vec![0; 1 << 16];
        let mut at = 0;
        while at < database_bytes {
            let left = usize::try_from(database_bytes - at).unwrap_or(usize::MAX);
            let piece = &mut piece[..left.min(1 << 16)];
            self.bolt.source.read_exact_at(piece, at).map_err(ReadError::Source)?;
            digest.update(piece);
            at += piece.len() as u64;
        }
        let mut trailer = [0; 32];
        self.bolt.source.read_exact_at(&mut trailer, database_bytes).map_err(ReadError::Source)?;
        if digest.finish().as_ref() == trailer { Ok(()) } else { Err(SnapshotError::Checksum) }
    }

    /// Reads everything except keys and leases.
    ///
    /// # Errors
    /// Fails if the database can't be read ([`SnapshotError::Read`]), a row is malformed ([`SnapshotError::Row`]), or
    /// the data exceeds the size limit ([`SnapshotError::FactsTooLong`]).
    pub fn facts(&self) -> Result<Facts, SnapshotError> {
        let mut reader = FactsReader::default();
        let mut held_bytes = 0;
        for name in bucket::FACTS {
            let Some(bucket) = self.bolt.bucket(name.as_bytes())? else { continue };
            let mut rows = self.bolt.rows(&bucket);
            while let Some(row) = rows.next()? {
                held_bytes += row.key.len() + row.value.len();
                if held_bytes > FACTS_BYTES_MAX {
                    return Err(SnapshotError::FactsTooLong);
                }
                reader.row(name, row.key, row.value)?;
            }
        }
        Ok(reader.finish())
    }

    /// Returns the history in revision order. The current revision is the maximum of the last row's revision,
    /// [`Facts::compacted`] and 1.
    ///
    /// There may be superseded or deleted rows at and below the compacted revision, because etcd removes them in the
    /// background. They are no longer part of the history. A key is live at the compacted revision if its newest row up
    /// to that revision is not a delete.
    ///
    /// # Errors
    /// Fails with [`SnapshotError::Read`] if the database can't be read.
    pub fn history(&self) -> Result<History<'_, R>, SnapshotError> {
        Ok(History { rows: self.bolt.rows(&self.history_bucket()?) })
    }

    pub(crate) fn history_bucket(&self) -> Result<Bucket, SnapshotError> {
        self.bolt.bucket(bucket::KEY.as_bytes())?.ok_or(SnapshotError::NoBucket(bucket::KEY))
    }

    /// Returns the source cluster's table of cells, if the snapshot includes one.
    ///
    /// # Errors
    /// See [`Self::quotas`].
    pub fn cells(&self) -> Result<Option<Table>, SnapshotError> {
        let Some(bucket) = self.bolt.bucket(bucket::CELLS.as_bytes())? else { return Ok(None) };
        let mut rows = self.bolt.rows(&bucket);
        let Some(row) = rows.next()? else { return Ok(None) };
        Ok(Some(Table::decode(row.value).map_err(|error| RowError::new(bucket::CELLS, row.key, error))?))
    }

    /// Returns Tailwater's quotas.
    ///
    /// # Errors
    /// Fails if the database can't be read ([`SnapshotError::Read`]) or a row is malformed ([`SnapshotError::Row`]).
    pub fn quotas(&self) -> Result<Vec<Quota>, SnapshotError> {
        let Some(bucket) = self.bolt.bucket(bucket::QUOTAS.as_bytes())? else { return Ok(Vec::new()) };
        let mut rows = self.bolt.rows(&bucket);
        let mut quotas = Vec::new();
        while let Some(row) = rows.next()? {
            quotas.push(Quota::decode(row.value).map_err(|error| RowError::new(bucket::QUOTAS, row.key, error))?);
        }
        Ok(quotas)
    }

    /// Returns the leases in ID order.
    ///
    /// # Errors
    /// Fails with [`SnapshotError::Read`] if the database can't be read.
    pub fn leases(&self) -> Result<Leases<'_, R>, SnapshotError> {
        let bucket = self.bolt.bucket(bucket::LEASE.as_bytes())?;
        Ok(Leases { rows: bucket.map(|bucket| self.bolt.rows(&bucket)) })
    }
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq)]
pub enum Change<'a> {
    /// The key was put.
    Put {
        /// The decoded message.
        key_value: KeyValue,
        /// The message's stored bytes.
        encoded: &'a [u8],
    },
    /// The key was deleted.
    Delete {
        /// The key.
        key: Vec<u8>,
    },
    /// No key changed. The row only raises the store's revision.
    Bump,
}

/// The rows of the history.
#[derive(Debug)]
pub struct History<'f, R> {
    rows: Rows<'f, R>,
}

impl<R: ReadAt> History<'_, R> {
    /// Returns the next row, or `None` at the end.
    ///
    /// # Errors
    /// Fails with [`SnapshotError::Read`] if the database can't be read. Fails with [`SnapshotError::Row`] if a row has
    /// no key or its revisions are inconsistent with its position in the history.
    #[expect(clippy::should_implement_trait, reason = "a row borrows from the walk, which an iterator's item can't")]
    pub fn next(&mut self) -> Result<Option<(RowRevision, Change<'_>)>, SnapshotError> {
        let Some(row) = self.rows.next()? else { return Ok(None) };
        let key = RowKey::decode(row.key)?;
        let wrong = |what: &str| RowError::new(bucket::KEY, row.key, what);
        if row.value.is_empty() && !key.is_tombstone {
            return Ok(Some((key.revision, Change::Bump)));
        }
        let key_value = KeyValue::decode(row.value).map_err(|error| RowError::new(bucket::KEY, row.key, error))?;
        if key_value.key.is_empty() {
            return Err(wrong("the key is empty").into());
        }
        if key.is_tombstone {
            return Ok(Some((key.revision, Change::Delete { key: key_value.key.to_vec() })));
        }
        let is_sound = key_value.mod_revision == key.revision.main
            && (1..=key_value.mod_revision).contains(&key_value.create_revision)
            && key_value.version >= 1;
        if !is_sound {
            return Err(wrong("the key's create revision, mod revision or version is invalid").into());
        }
        Ok(Some((key.revision, Change::Put { key_value, encoded: row.value })))
    }
}

/// The leases in a snapshot.
#[derive(Debug)]
pub struct Leases<'f, R> {
    rows: Option<Rows<'f, R>>,
}

impl<R: ReadAt> Leases<'_, R> {
    /// Returns the next lease, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the database can't be read ([`SnapshotError::Read`]) or a row is malformed ([`SnapshotError::Row`]).
    #[expect(clippy::should_implement_trait, reason = "the walk fails, and ends when it has failed")]
    pub fn next(&mut self) -> Result<Option<Lease>, SnapshotError> {
        let Some(rows) = &mut self.rows else { return Ok(None) };
        let Some(row) = rows.next()? else { return Ok(None) };
        let lease = Lease::decode(row.value).map_err(|error| RowError::new(bucket::LEASE, row.key, error))?;
        if lease.id.to_be_bytes() != row.key {
            return Err(RowError::new(bucket::LEASE, row.key, "the lease ID doesn't match the row's key").into());
        }
        Ok(Some(lease))
    }
}
