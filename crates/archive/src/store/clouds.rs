//! Configures the client for each cloud provider from the flags and the environment.
//!
//! A client without credentials queries the machine's metadata service, so such a client is only built if the flags
//! allow that. Each client is built twice. The first only supplies credentials, because token services need a different
//! [`Dialer`].

use http::Uri;
use object_store::RetryConfig;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum, S3ConditionalPut};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};

use super::StoreConfig;
use super::bucket::Store;
use super::http::{Dialer, place};
use super::variables::Variables;

/// The first of these variables that is set supplies the credentials.
const GOOGLE_CREDENTIALS: [(&str, GoogleConfigKey); 3] = [
    ("GOOGLE_BEARER_TOKEN", GoogleConfigKey::BearerToken),
    ("GOOGLE_SERVICE_ACCOUNT_KEY", GoogleConfigKey::ServiceAccountKey),
    ("GOOGLE_APPLICATION_CREDENTIALS", GoogleConfigKey::ApplicationCredentials),
];

/// The library supports more variables, but some of them select the metadata service or run another program.
const AZURE_VARIABLES: [(&str, AzureConfigKey); 10] = [
    ("AZURE_STORAGE_ACCOUNT_NAME", AzureConfigKey::AccountName),
    ("AZURE_STORAGE_ACCOUNT", AzureConfigKey::AccountName),
    ("AZURE_STORAGE_ACCOUNT_KEY", AzureConfigKey::AccessKey),
    ("AZURE_STORAGE_KEY", AzureConfigKey::AccessKey),
    ("AZURE_STORAGE_SAS_TOKEN", AzureConfigKey::SasKey),
    ("AZURE_CLIENT_ID", AzureConfigKey::ClientId),
    ("AZURE_TENANT_ID", AzureConfigKey::AuthorityId),
    ("AZURE_CLIENT_SECRET", AzureConfigKey::ClientSecret),
    ("AZURE_FEDERATED_TOKEN_FILE", AzureConfigKey::FederatedTokenFile),
    ("IDENTITY_ENDPOINT", AzureConfigKey::MsiEndpoint),
];

pub(super) fn s3(bucket: &str, config: &StoreConfig, variables: &Variables) -> Result<Store, String> {
    use AmazonS3ConfigKey as Key;
    let mut builder = AmazonS3Builder::new();
    for (name, value) in variables.starting_with("AWS_") {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    let inherited = builder.get_config_value(&Key::S3Endpoint).or_else(|| builder.get_config_value(&Key::Endpoint));
    if let Some(url) = config.endpoint.clone().or(inherited) {
        builder = builder.with_config(Key::S3Endpoint, server("--archive-endpoint and AWS_ENDPOINT_URL", &url)?);
    }
    let has = |keys: &[Key]| keys.iter().all(|key| builder.get_config_value(key).is_some());
    let has_credentials = has(&[Key::AccessKeyId, Key::SecretAccessKey])
        || has(&[Key::WebIdentityTokenFile, Key::RoleArn])
        || has(&[Key::ContainerCredentialsRelativeUri])
        || has(&[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile]);
    if !has_credentials && !config.asks_instance {
        return Err(
            "--archive needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, give the pod a role, \
                    or use the machine's role with --archive-credentials=instance. AWS_PROFILE and ~/.aws aren't \
                    read; `aws configure export-credentials --format env` prints a profile as variables"
                .into(),
        );
    }
    let dialer = Dialer::new(config.ca_file.as_deref(), variables.get("AWS_CA_BUNDLE"), variables)?;
    let builder = builder.with_bucket_name(bucket).with_conditional_put(S3ConditionalPut::ETagMatch).with_retry(once());
    let first = builder.clone().with_http_connector(dialer.for_tokens()).build().map_err(unusable)?;
    let builder = builder.with_credentials(first.credentials().clone()).with_http_connector(dialer);
    Ok(Store::S3 {
        plain: builder.clone().build().map_err(unusable)?,
        with_checksums: builder.with_checksum_algorithm(Checksum::SHA256).build().map_err(unusable)?,
    })
}

pub(super) fn google(bucket: &str, config: &StoreConfig, variables: &Variables) -> Result<Store, String> {
    let mut builder = GoogleCloudStorageBuilder::new().with_bucket_name(bucket).with_retry(once());
    // A bulk delete uses Google's JSON API, which a proxy or a compatible server may lack.
    builder = builder.with_disable_bulk_delete(true);
    if let Some(url) = &config.endpoint {
        builder = builder.with_base_url(server("--archive-endpoint", url)?);
    }
    let given = GOOGLE_CREDENTIALS.into_iter().find_map(|(name, key)| Some((name, key, variables.get(name)?)));
    let (source, builder) = match given {
        Some((name, GoogleConfigKey::BearerToken, token)) if !token.chars().all(|c| c.is_ascii_graphic()) => {
            return Err(format!("{name} must hold only an access token"));
        }
        Some((name, key, value)) => (name, builder.with_config(key, value)),
        // The library prefers this file to the metadata service.
        None if config.asks_instance => ("~/.config/gcloud/application_default_credentials.json", builder),
        None => {
            return Err("--archive needs credentials: set GOOGLE_APPLICATION_CREDENTIALS to a key file, or use the \
                        identity of the pod or machine with --archive-credentials=instance"
                .into());
        }
    };
    let dialer = Dialer::new(config.ca_file.as_deref(), None, variables)?;
    // Don't pass on the library's error message, which may quote the key.
    let first = builder.clone().with_http_connector(dialer.for_tokens()).build().map_err(|_| {
        format!("{source} can't be read as a service account's JSON key; the type external_account isn't supported")
    })?;
    let builder = builder.with_credentials(first.credentials().clone()).with_http_connector(dialer);
    builder.build().map(Store::Google).map_err(unusable)
}

pub(super) fn azure(container: &str, config: &StoreConfig, variables: &Variables) -> Result<Store, String> {
    use AzureConfigKey as Key;
    let mut builder = MicrosoftAzureBuilder::new().with_container_name(container).with_retry(once());
    for (name, key) in AZURE_VARIABLES {
        if let Some(value) = variables.get(name) {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(url) = &config.endpoint {
        builder = builder.with_endpoint(server("--archive-endpoint", url)?.into());
    }
    if let Some(url) = variables.get("AZURE_AUTHORITY_HOST") {
        builder = builder.with_authority_host(server("AZURE_AUTHORITY_HOST", url)?);
    }
    // The account name and the tenant ID become part of a URL, and the library panics if that URL is invalid.
    let is_name =
        |key| Some(builder.get_config_value(&key)?.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c)));
    if is_name(Key::AccountName) != Some(true) {
        return Err("--archive requires AZURE_STORAGE_ACCOUNT to be set to a valid storage account name".into());
    }
    if is_name(Key::AuthorityId) == Some(false) {
        return Err("AZURE_TENANT_ID must be a tenant ID or a domain name".into());
    }
    let has = |key| builder.get_config_value(&key).is_some();
    let has_identity =
        has(Key::ClientId) && has(Key::AuthorityId) && (has(Key::FederatedTokenFile) || has(Key::ClientSecret));
    if !(has(Key::AccessKey) || has(Key::SasKey) || has_identity || config.asks_instance) {
        return Err("--archive needs credentials: set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, give the pod a \
                    workload identity, or use the machine's identity with --archive-credentials=instance"
            .into());
    }
    let dialer = Dialer::new(config.ca_file.as_deref(), None, variables)?;
    let first = builder.clone().with_http_connector(dialer.for_tokens()).build();
    let first = first.map_err(|error| format!("AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN: {error}"))?;
    let builder = builder.with_credentials(first.credentials().clone()).with_http_connector(dialer);
    builder.build().map(Store::Azure).map_err(unusable)
}

/// Validates the URL in a setting, and returns it without a trailing slash.
fn server<'a>(setting: &str, url: &'a str) -> Result<&'a str, String> {
    if url.parse().is_ok_and(|url: Uri| place(&url).is_some() && url.query().is_none()) {
        Ok(url.trim_end_matches('/'))
    } else {
        Err(format!("{setting} must have the form https://HOST[:PORT] or http://…"))
    }
}

/// Disables the library's retries. The archive does its own, because after repeating a conditional put it must read the
/// object back to see whether the first attempt succeeded.
fn once() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

fn unusable(error: object_store::Error) -> String {
    format!("--archive: {error}")
}
