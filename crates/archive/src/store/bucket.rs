//! Implements [`Objects`] with the same behaviour for all kinds of object store.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3;
use object_store::azure::MicrosoftAzure;
use object_store::gcp::GoogleCloudStorage;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode};

use super::disk::Disk;
use super::error::Cause;
use super::{Objects, StoreError, first_part};

const VERSIONS: &str = "the store keeps versions of objects, so retention frees no space unless a lifecycle rule \
                        deletes noncurrent versions";

pub(super) enum Store {
    Directory(LocalFileSystem, Disk),
    /// Object Lock requires a checksum on every put, but some S3-compatible servers reject checksums.
    S3 {
        plain: AmazonS3,
        with_checksums: AmazonS3,
    },
    Google(GoogleCloudStorage),
    Azure(MicrosoftAzure),
}

/// The objects under one prefix of an object store, plus what has been learned about the store from its responses.
pub(super) struct Bucket {
    store: Store,
    prefix: Path,
    /// Whether the last GET found the bucket.
    is_found: AtomicBool,
    needs_checksums: AtomicBool,
    has_versions: AtomicBool,
}

impl Bucket {
    pub(super) fn new(store: Store, prefix: Path) -> Self {
        Self { store, prefix, is_found: false.into(), needs_checksums: false.into(), has_versions: false.into() }
    }

    fn client(&self) -> &dyn ObjectStore {
        match &self.store {
            Store::Directory(client, _) => client,
            Store::S3 { with_checksums, .. } if self.needs_checksums.load(Relaxed) => with_checksums,
            Store::S3 { plain, .. } => plain,
            Store::Google(client) => client,
            Store::Azure(client) => client,
        }
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(Into::into)).collect()
    }

    fn name(&self, path: &Path) -> Option<String> {
        Some(Path::from_iter(path.prefix_match(&self.prefix)?).to_string())
    }

    fn names(&self, folder: &str, after: &str) -> impl Stream<Item = Result<String, Error>> {
        let folder = self.path(folder);
        let after = self.path(after);
        // SeaweedFS ignores the prefix of a listing that starts outside it.
        let listed = if after > folder {
            self.client().list_with_offset(Some(&folder), &after)
        } else {
            self.client().list(Some(&folder))
        };
        // Servers that implement an older version of Azure's API ignore a listing's start position.
        listed.try_filter_map(move |one| ready(Ok(self.name(&one.location).filter(|_| one.location > after))))
    }

    async fn check_disk(&self) -> Result<(), StoreError> {
        if let Store::Directory(_, disk) = &self.store { disk.check().await } else { Ok(()) }
    }

    async fn write(&self, name: &str, object: Bytes, mode: PutMode) -> Result<(), Error> {
        let path = self.path(name);
        let send = || self.client().put_opts(&path, object.clone().into(), mode.clone().into());
        let written = match send().await {
            Err(error) if Cause::of(&error) == Some(Cause::NoChecksum) => {
                self.needs_checksums.store(true, Relaxed);
                send().await?
            }
            result => result?,
        };
        // Google assigns a version to every object, whether or not it keeps earlier versions.
        let version = written.version.filter(|id| id != "null" && !matches!(self.store, Store::Google(_)));
        self.has_versions.store(version.is_some(), Relaxed);
        Ok(())
    }
}

fn found<T>(result: Result<T, Error>) -> Result<Option<T>, StoreError> {
    match result {
        Ok(value) => Ok(Some(value)),
        // A missing bucket must not look like an empty archive.
        Err(error @ Error::NotFound { .. }) if Cause::of(&error) != Some(Cause::NoBucket) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[async_trait]
impl Objects for Bucket {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        self.check_disk().await?;
        let Err(error) = self.write(name, object, PutMode::Create).await else { return Ok(true) };
        match (&error, Cause::of(&error)) {
            // Only an object that exists can be immutable or cold.
            (_, Some(Cause::Immutable | Cause::Cold)) => Ok(false),
            // Check these causes first, because the library reports every conflict as an "already exists" error.
            (_, Some(Cause::NoBucket | Cause::Full)) => Err(error.into()),
            (Error::AlreadyExists { .. } | Error::Precondition { .. }, _) => Ok(false),
            _ => Err(error.into()),
        }
    }

    async fn put(&self, name: &str, object: Bytes) -> Result<(), StoreError> {
        self.check_disk().await?;
        match self.write(name, object.clone(), PutMode::Overwrite).await {
            // Azure can't overwrite a blob that is in the archive tier.
            Err(error) if Cause::of(&error) == Some(Cause::Cold) => {
                self.delete(&[name.to_owned()]).await?;
                Ok(self.write(name, object, PutMode::Overwrite).await?)
            }
            written => Ok(written?),
        }
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        let object = found(async { self.client().get(&self.path(name)).await?.bytes().await }.await);
        self.is_found.store(object.as_ref().err().is_none_or(StoreError::is_cold), Relaxed);
        object
    }

    async fn exists(&self, name: &str) -> Result<bool, StoreError> {
        match found(self.client().head(&self.path(name)).await) {
            Ok(Some(_)) => Ok(true),
            Ok(None) if self.is_found.load(Relaxed) => Ok(false),
            Err(error) if error.is_cold() => Ok(true),
            Err(error)
                if !error.is_denied() && !["400 Bad Request", "web page"].iter().any(|it| error.0.contains(it)) =>
            {
                Err(error)
            }
            // A HEAD response has no body, so only a GET shows what is missing, or why the request was rejected.
            _ => match self.get(name).await {
                Err(error) if error.is_cold() => Ok(true),
                object => Ok(object?.is_some()),
            },
        }
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, StoreError> {
        Ok(self.names(folder, after).try_collect().await?)
    }

    async fn list_until(&self, folder: &str, after: &str, last: &str) -> Result<Vec<String>, StoreError> {
        // Directory entries are unsorted, so every listing would have to read the whole directory.
        if matches!(self.store, Store::Directory(..)) {
            return Ok(Vec::new());
        }
        Ok(self.names(folder, after).try_take_while(|name| ready(Ok(name.as_str() <= last))).try_collect().await?)
    }

    async fn list_top(&self) -> Result<BTreeSet<String>, StoreError> {
        let listed = self.client().list_with_delimiter(Some(&self.prefix)).await?;
        let paths = listed.common_prefixes.into_iter().chain(listed.objects.into_iter().map(|one| one.location));
        Ok(paths.filter_map(|path| self.name(&path)).map(|name| first_part(&name)).collect())
    }

    async fn warning(&self) -> Option<String> {
        self.has_versions.load(Relaxed).then(|| VERSIONS.into())
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut deleted = self.client().delete_stream(stream::iter(paths).boxed());
        while let Some(result) = deleted.next().await {
            found(result)?;
        }
        Ok(())
    }
}
