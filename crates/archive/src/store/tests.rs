//! The clients of all clouds against a scripted server. They get none of the process's variables.

mod access;
mod answers;
mod server;

use super::{Bucket, StoreConfig, Variables, open};

const SCHEMES: [&str; 3] = ["s3", "gs", "az"];
/// No message may contain this.
const SECRET: &str = "hush";
const CREDENTIALS: &[(&str, &str)] = &[
    ("AWS_ACCESS_KEY_ID", "test\n"),
    ("AWS_SECRET_ACCESS_KEY", SECRET),
    ("AWS_SESSION_TOKEN", SECRET),
    ("GOOGLE_BEARER_TOKEN", SECRET),
    ("AZURE_STORAGE_ACCOUNT", "test"),
    ("AZURE_STORAGE_SAS_TOKEN", "sv=1&sig=hush"),
];

fn variables(all: &[(&str, &str)]) -> Variables {
    Variables::new(all.iter().map(|(name, value)| (name.to_string(), value.to_string())))
}

fn config(scheme: &str, endpoint: &str) -> StoreConfig {
    StoreConfig { url: format!("{scheme}://backups/main"), endpoint: Some(endpoint.into()), ..StoreConfig::default() }
}

/// Opens a store with static credentials, and `more` variables.
fn store(config: &StoreConfig, more: &[(&str, &str)]) -> Bucket {
    open(config, &variables(&[CREDENTIALS, more].concat())).expect("a store")
}
