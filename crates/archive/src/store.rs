//! The object store behind an archive: an S3, Google or Azure bucket, or a directory, accessed through the
//! `object_store` crate.

mod answer;
mod bucket;
mod clouds;
mod connection;
mod disk;
mod error;
mod http;
mod proxy;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use object_store::local::LocalFileSystem;
use object_store::path::Path;

use self::bucket::{Bucket, Store};
use self::disk::Disk;
pub use self::disk::record_mount;
pub use self::error::StoreError;
use self::variables::Variables;

const URL_FORMS: &str =
    "--archive must have the form s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY";

/// Named objects that are written atomically. Names are relative to the archive's prefix. Each call makes one attempt,
/// and its writes are durable when it returns.
#[async_trait]
pub trait Objects: Send + Sync {
    /// Creates an object if it doesn't exist. Returns `false` if it exists, or another writer is creating it.
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError>;

    /// Creates or replaces an object.
    async fn put(&self, name: &str, object: Bytes) -> Result<(), StoreError>;

    /// Returns an object, or `None` if it doesn't exist.
    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError>;

    /// Whether an object exists.
    async fn exists(&self, name: &str) -> Result<bool, StoreError>;

    /// Returns the names under `folder` that sort after `after`, in any order. Some may be missing, and a faulty store
    /// may return extra ones.
    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, StoreError>;

    /// Like [`Objects::list`], but may stop at the name `last`. Returns nothing if checking objects one by one is
    /// faster for this store.
    async fn list_until(&self, folder: &str, after: &str, _last: &str) -> Result<Vec<String>, StoreError> {
        self.list(folder, after).await
    }

    /// Returns the first path component of each name. A directory store also returns its empty folders.
    async fn list_top(&self) -> Result<BTreeSet<String>, StoreError> {
        Ok(self.list("", "").await?.iter().map(|name| first_part(name)).collect())
    }

    /// Returns the reason why retention can't free space in this object store, if an earlier write response revealed
    /// one.
    async fn warning(&self) -> Option<String> {
        None
    }

    /// Deletes the objects, and ignores any that don't exist.
    async fn delete(&self, names: &[String]) -> Result<(), StoreError>;
}

/// Where an archive is, and how to reach it. The environment supplies the credentials, the region and the proxy.
#[derive(Clone, Debug, Default)]
pub struct StoreConfig {
    /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///DIRECTORY`.
    pub url: String,
    /// The store's endpoint URL. Default: `AWS_ENDPOINT_URL` for S3, or else the cloud provider's standard endpoint.
    pub endpoint: Option<String>,
    /// CA certificates for the endpoint. Default: the system's certificates, plus `AWS_CA_BUNDLE` for S3.
    pub ca_file: Option<PathBuf>,
    /// Whether credentials may come from the machine's metadata service. Defaults to false.
    pub asks_instance: bool,
    /// Whether to create the directory if it is missing, either immediately or as soon as possible. Defaults to false.
    pub creates_directory: bool,
    /// The file that [`record_mount`] writes. Nothing is written to a directory that has lost that mount.
    pub mount_record: Option<PathBuf>,
}

/// Opens a store without sending a request.
///
/// # Errors
/// Fails if the settings are unusable. The message names the flag or variable to change.
pub fn open_store(config: &StoreConfig) -> Result<Arc<dyn Objects>, String> {
    Ok(Arc::new(open(config, &Variables::of_process())?))
}

fn open(config: &StoreConfig, variables: &Variables) -> Result<Bucket, String> {
    let wrong = |reason: &dyn std::fmt::Display| format!("--archive={}: {reason}", config.url);
    if let Some(directory) = directory_of(&config.url) {
        let disk = || Disk::of(directory, config.mount_record.clone());
        if config.creates_directory && std::fs::create_dir_all(directory).and(std::fs::read_dir(directory)).is_err() {
            // Like an unreachable bucket, an unusable directory must not prevent a node from starting. Each request
            // reports the error instead.
            let prefix = Path::from_absolute_path(directory).map_err(|error| wrong(&error))?;
            return Ok(Bucket::new(Store::Directory(LocalFileSystem::new().with_fsync(true), disk()), prefix));
        }
        std::fs::read_dir(directory).map_err(|error| wrong(&error))?;
        let store = LocalFileSystem::new_with_prefix(directory).map_err(|error| wrong(&error))?;
        return Ok(Bucket::new(Store::Directory(store.with_fsync(true), disk()), Path::default()));
    }
    let (scheme, rest) = config.url.split_once("://").ok_or(URL_FORMS)?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    if bucket.is_empty() || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
        return Err(URL_FORMS.into());
    }
    let store = match scheme {
        "s3" => clouds::s3(bucket, config, variables)?,
        "gs" => clouds::google(bucket, config, variables)?,
        // The URL appears in logs, so it must not hold a token.
        "az" if prefix.contains('?') => {
            return Err("--archive must not have a query string; set AZURE_STORAGE_SAS_TOKEN instead".into());
        }
        "az" => clouds::azure(bucket, config, variables)?,
        _ => return Err(URL_FORMS.into()),
    };
    Ok(Bucket::new(store, Path::parse(prefix).map_err(|error| wrong(&error))?))
}

fn directory_of(url: &str) -> Option<&std::path::Path> {
    url.strip_prefix("file://").map(std::path::Path::new).filter(|path| path.is_absolute())
}

fn first_part(name: &str) -> String {
    name.split('/').next().unwrap_or_default().to_owned()
}
