//! The store below an archive: an S3 bucket or a directory, through the crate `object_store`.

mod http;

use std::collections::BTreeSet;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, S3ConditionalPut};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use tailwater_tls::{ClientTls, TlsConfig};

/// Maximum length of a store's error message. A proxy may answer with a whole page.
const REASON_CHARS_MAX: usize = 600;

/// A request to the store failed. It may have taken effect.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the archive's store: {0}")]
pub struct StoreError(pub String);

impl StoreError {
    /// Whether the store refuses the credentials, or they lack a right. Waiting doesn't help then.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        ["401 Unauthorized", "403 Forbidden", "Permission denied"].iter().any(|sign| self.0.contains(sign))
    }

    /// Whether the store answers, but asks for fewer requests.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        ["429 Too Many Requests", "503 Service Unavailable"].iter().any(|sign| self.0.contains(sign))
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        Self(error.to_string().chars().take(REASON_CHARS_MAX).collect())
    }
}

/// Named objects that appear whole or not at all. Names are relative to the archive's prefix. Each call makes one
/// attempt, and what it has written is durable on return.
#[async_trait]
pub trait Objects: Send + Sync {
    /// Creates an object unless its name is taken. Returns `false` if it is taken, or another writer is taking it.
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError>;

    /// Creates or replaces an object.
    async fn put(&self, name: &str, object: Bytes) -> Result<(), StoreError>;

    /// Returns an object, or `None` if it doesn't exist.
    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError>;

    /// Whether an object exists.
    async fn exists(&self, name: &str) -> Result<bool, StoreError>;

    /// Returns the names below `folder` that sort after the name `after`, in any order. Some may be left out, and a
    /// faulty store may add others.
    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, StoreError>;

    /// Like [`Objects::list`], but may stop at the name `last`. A store that finds single objects faster lists nothing.
    async fn list_until(&self, folder: &str, after: &str, _last: &str) -> Result<Vec<String>, StoreError> {
        self.list(folder, after).await
    }

    /// Returns the first part of each name. A directory also names its empty folders.
    async fn list_top(&self) -> Result<BTreeSet<String>, StoreError> {
        Ok(self.list("", "").await?.iter().map(|name| first_part(name)).collect())
    }

    /// Returns why retention can't free space in this store, if the store's settings show that.
    async fn warning(&self) -> Option<String> {
        None
    }

    /// Deletes those of the objects that exist.
    async fn delete(&self, names: &[String]) -> Result<(), StoreError>;
}

/// Where an archive is, and how to reach it. The variables `AWS_*` supply the credentials and the region.
#[derive(Clone, Debug, Default)]
pub struct StoreConfig {
    /// `s3://BUCKET/PREFIX` or `file:///DIRECTORY`.
    pub url: String,
    /// The URL of an S3-compatible server. Default: `AWS_ENDPOINT_URL`, or else Amazon's.
    pub endpoint: Option<String>,
    /// CA certificates for that server. Default: the system's.
    pub ca_file: Option<PathBuf>,
    /// Whether credentials may come from the machine's metadata service. Default false.
    pub asks_instance: bool,
    /// Whether a missing directory is created. Default false.
    pub creates_directory: bool,
}

/// Opens a store without sending a request.
///
/// # Errors
/// Fails if the settings are unusable. The message names the flag or variable to change.
pub fn open_store(config: &StoreConfig) -> Result<Arc<dyn Objects>, String> {
    let wrong = |reason: &dyn std::fmt::Display| format!("--archive={}: {reason}", config.url);
    if let Some(directory) = config.url.strip_prefix("file://").filter(|path| path.starts_with('/')) {
        let made = if config.creates_directory { std::fs::create_dir_all(directory) } else { Ok(()) };
        made.and_then(|()| std::fs::read_dir(directory)).map_err(|error| wrong(&error))?;
        let store = LocalFileSystem::new_with_prefix(directory).map_err(|error| wrong(&error))?;
        let store = Box::new(store.with_fsync(true));
        return Ok(Arc::new(Bucket { store, prefix: Path::default(), is_directory: true }));
    }
    let place = config.url.strip_prefix("s3://").map(|rest| rest.split_once('/').unwrap_or((rest, "")));
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let (bucket, prefix) = place
        .filter(|(bucket, _)| is_name(bucket))
        .ok_or("--archive must have the form s3://BUCKET/PREFIX or file:///DIRECTORY")?;
    let prefix = Path::parse(prefix).map_err(|error| wrong(&error))?;
    let store = s3(config)?.with_bucket_name(bucket).build().map_err(|error| wrong(&error))?;
    Ok(Arc::new(Bucket { store: Box::new(store), prefix, is_directory: false }))
}

fn s3(config: &StoreConfig) -> Result<AmazonS3Builder, String> {
    use AmazonS3ConfigKey as Key;
    let mut builder = AmazonS3Builder::from_env();
    if let Some(endpoint) = &config.endpoint {
        builder = builder.with_config(Key::S3Endpoint, endpoint);
    }
    let endpoint = builder.get_config_value(&Key::S3Endpoint).or_else(|| builder.get_config_value(&Key::Endpoint));
    if endpoint.is_some_and(|url| !url.parse().is_ok_and(|url| http::place(&url).is_some())) {
        return Err("--archive-endpoint and AWS_ENDPOINT_URL must have the form https://HOST[:PORT] or http://…".into());
    }
    let has = |keys: &[Key]| keys.iter().all(|key| builder.get_config_value(key).is_some());
    let has_credentials = has(&[Key::AccessKeyId, Key::SecretAccessKey])
        || has(&[Key::WebIdentityTokenFile, Key::RoleArn])
        || has(&[Key::ContainerCredentialsRelativeUri])
        || has(&[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile]);
    if !has_credentials && !config.asks_instance {
        // The client would otherwise ask the metadata service without being told to.
        return Err(
            "--archive needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, give the pod a role, \
                    or use the machine's role with --archive-credentials=instance"
                .into(),
        );
    }
    let tls = ClientTls::new(TlsConfig { trusted_ca_file: config.ca_file.clone(), ..TlsConfig::default() });
    if config.ca_file.is_some() {
        tls.check().map_err(|error| format!("--archive-ca-file: {error}"))?;
    }
    // The archive repeats requests itself, because a repeated conditional put needs a look at the object.
    let once = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    Ok(builder
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_retry(once)
        .with_http_connector(http::Dialer(tls)))
}

struct Bucket {
    store: Box<dyn ObjectStore>,
    prefix: Path,
    is_directory: bool,
}

impl Bucket {
    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(Into::into)).collect()
    }

    fn name(&self, path: &Path) -> Option<String> {
        Some(Path::from_iter(path.prefix_match(&self.prefix)?).to_string())
    }

    fn names(&self, folder: &str, after: &str) -> impl Stream<Item = Result<String, Error>> {
        let (folder, after) = (self.path(folder), self.path(after));
        // SeaweedFS ignores the prefix of a listing that starts outside it.
        let listed = match after > folder {
            true => self.store.list_with_offset(Some(&folder), &after),
            false => self.store.list(Some(&folder)),
        };
        listed.try_filter_map(|one| ready(Ok(self.name(&one.location))))
    }
}

fn first_part(name: &str) -> String {
    name.split('/').next().unwrap_or_default().to_owned()
}

fn found<T>(result: Result<T, Error>) -> Result<Option<T>, StoreError> {
    match result {
        Ok(value) => Ok(Some(value)),
        // A missing bucket must not look like an empty archive.
        Err(error @ Error::NotFound { .. }) if !error.to_string().contains("NoSuchBucket") => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[async_trait]
impl Objects for Bucket {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        match self.store.put_opts(&self.path(name), object.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn put(&self, name: &str, object: Bytes) -> Result<(), StoreError> {
        Ok(self.store.put(&self.path(name), object.into()).await.map(drop)?)
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        found(async { self.store.get(&self.path(name)).await?.bytes().await }.await)
    }

    async fn exists(&self, name: &str) -> Result<bool, StoreError> {
        Ok(found(self.store.head(&self.path(name)).await)?.is_some())
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, StoreError> {
        Ok(self.names(folder, after).try_collect().await?)
    }

    async fn list_until(&self, folder: &str, after: &str, last: &str) -> Result<Vec<String>, StoreError> {
        // A directory has no order, so each listing would read all of it.
        if self.is_directory {
            return Ok(Vec::new());
        }
        Ok(self.names(folder, after).try_take_while(|name| ready(Ok(name.as_str() <= last))).try_collect().await?)
    }

    async fn list_top(&self) -> Result<BTreeSet<String>, StoreError> {
        let listed = self.store.list_with_delimiter(Some(&self.prefix)).await?;
        let paths = listed.common_prefixes.into_iter().chain(listed.objects.into_iter().map(|one| one.location));
        Ok(paths.filter_map(|path| self.name(&path)).map(|name| first_part(&name)).collect())
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut deleted = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = deleted.next().await {
            found(result)?;
        }
        Ok(())
    }
}
