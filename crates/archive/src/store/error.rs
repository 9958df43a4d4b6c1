//! Why a request failed, and what the operator can do about it.

use object_store::Error;

/// Marks where our own description starts within a library error. The text before it contains the URL and a duration.
pub(super) const OWN_TEXT: char = '\0';
/// Maximum length of a message, excluding the suggested remedy.
const REASON_CHARS_MAX: usize = 400;

/// The strings that identify each cause, along with its remedy. The first match wins, so error codes come before HTTP
/// statuses: a 403 may also indicate a quota or a lock. `(code: …)` is the result for a single object in a batch.
const CAUSES: &[(Cause, &[&str], &str)] = &[
    (
        Cause::Cold,
        &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"],
        "restore or rehydrate the archive's objects with the cloud's tools, and make sure that no lifecycle rule \
         moves them to cold storage before they expire",
    ),
    (
        Cause::NoBucket,
        &["NoSuchBucket", "ContainerNotFound", "ContainerBeingDeleted", "container does not exist"],
        "create the bucket or container, or correct --archive",
    ),
    (
        Cause::Busy,
        &[
            ": SlowDown",
            ": Throttling",
            "429 Too Many Requests",
            "503 Service Unavailable",
            "(code: 429)",
            "(code: 503)",
        ],
        "if this persists, raise --archive-interval or the store's request rate limit",
    ),
    (
        Cause::Full,
        &["QuotaExceeded", "507 Insufficient Storage", "storage cap exceeded", "No space left", "quota exceeded"],
        "give the store more space, or run `tailwater archive prune`",
    ),
    (
        Cause::Immutable,
        &["BlobImmutable", "blob is immutable", "RetentionPolicyNotMet", "ObjectUnderActiveHold", "ObjectLocked"],
        "retention must replace and delete objects, so protect them with versioning instead, or set \
         --archive-retention=0",
    ),
    (
        Cause::NoChecksum,
        &["Content-MD5", "MissingContentMD5"],
        "use a store that accepts SHA-256 checksums, or a bucket without Object Lock",
    ),
    (
        Cause::Setting,
        &[": NotImplemented", "501 Not Implemented"],
        "an archive needs a store with conditional puts (If-None-Match), so choose another one",
    ),
    (
        Cause::Setting,
        &["301 Moved Permanently", "AuthorizationHeaderMalformed", "IllegalLocationConstraint"],
        "check AWS_REGION and --archive-endpoint",
    ),
    (Cause::Setting, &["404 Not Found"], "check --archive-endpoint, which must not include the bucket"),
    (Cause::Setting, &["signed by unknown authority"], "specify the CA certificate with --archive-ca-file"),
    (Cause::Denied, &["407 Proxy Authentication"], "check the user and password in the proxy's URL"),
    (Cause::Denied, &["RequestTimeTooSkewed"], "correct this machine's clock"),
    (
        Cause::Denied,
        &["ExpiredToken", "TokenRefreshRequired", ": InvalidToken"],
        "restart with a new token, or use a workload identity, which renews its tokens",
    ),
    (Cause::Denied, &["SignatureDoesNotMatch"], "check AWS_SECRET_ACCESS_KEY"),
    (Cause::Denied, &["InvalidAccessKeyId"], "check AWS_ACCESS_KEY_ID"),
    (
        Cause::Denied,
        &["InvalidIdentityToken", "AssumeRoleWithWebIdentity", ": invalid_", ": unauthorized_client"],
        "check that the cloud's role or identity exists, and trusts this service account or secret",
    ),
    (
        Cause::Denied,
        &["AuthenticationFailed", "InvalidAuthenticationInfo", "401 Unauthorized", "(code: 401)"],
        "check that the key or token is right and hasn't expired",
    ),
    (
        Cause::Denied,
        &["403 Forbidden", "(code: AccessDenied)", "(code: 403)"],
        "check the credentials, and their permissions to get, put, list and delete",
    ),
    (Cause::Denied, &["Permission denied"], "check this user's access to the file; all nodes need the same user ID"),
    (Cause::Denied, &["Read-only file system"], "mount it read-write; under systemd, add it to ReadWritePaths"),
];

/// A request to the store failed, although it may still have taken effect. The message is a single line and contains no
/// secrets.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the archive's store: {0}")]
pub struct StoreError(pub String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The object exists, but is in a storage class that can't be read.
    Cold,
    NoBucket,
    Busy,
    Full,
    Immutable,
    NoChecksum,
    /// The flags or environment variables are wrong for this store.
    Setting,
    Denied,
}

impl StoreError {
    /// Whether the credentials were rejected or lack a required permission. Retrying won't help in either case.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(diagnose(&self.0), Some((Cause::Denied, _)))
    }

    /// Whether the object store is throttling requests.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(diagnose(&self.0), Some((Cause::Busy, _)))
    }

    /// Whether the error persists until the operator changes the configuration.
    pub(crate) fn is_lasting(&self) -> bool {
        matches!(diagnose(&self.0), Some((Cause::Denied | Cause::Setting | Cause::NoBucket, _)))
    }

    pub(crate) fn is_cold(&self) -> bool {
        matches!(diagnose(&self.0), Some((Cause::Cold, _)))
    }

    pub(crate) fn is_full(&self) -> bool {
        matches!(diagnose(&self.0), Some((Cause::Full, _)))
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        let reason = reason(&error);
        Self(diagnose(&reason).map(|(_, remedy)| format!("{reason}; {remedy}")).unwrap_or(reason))
    }
}

impl Cause {
    pub(super) fn of(error: &Error) -> Option<Self> {
        diagnose(&reason(error)).map(|(cause, _)| cause)
    }
}

fn reason(error: &Error) -> String {
    let text = error.to_string();
    // S3 may reject a batch in a response with status 200. The library then quotes the entire response body.
    if let Some((code, _)) = text.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<')) {
        return format!("a batch of deletes failed (code: {code})");
    }
    let own = text.split_once(OWN_TEXT).map_or(text.as_str(), |(_, own)| own);
    let mut line: Vec<char> = own.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    if line.len() > REASON_CHARS_MAX {
        // Cut out the middle, because the cause is at the start of our own messages and at the end of the library's.
        line.splice(REASON_CHARS_MAX / 2..line.len() - REASON_CHARS_MAX / 2, ['…']);
    }
    String::from_iter(line)
}

fn diagnose(reason: &str) -> Option<(Cause, &'static str)> {
    let known = CAUSES.iter().find(|(_, signs, _)| signs.iter().any(|sign| reason.contains(sign)));
    known.map(|(cause, _, remedy)| (*cause, *remedy))
}
