//! The keys that a command's prefixes select.

use anyhow::bail;
use bytes::Bytes;
use tailwater_api::mvccpb::KeyValue;
use tailwater_client::{Client, Error, api};
use tailwater_model::{KeyRange, Scope};

use super::print::escaped;

/// Number of keys to fetch per range request.
const PAGE_KEYS: i64 = 500;

/// Calls `each` with every key of `scope` as of `revision`. 0 means the current revision.
pub(super) async fn each_key(
    client: &Client,
    scope: &Scope,
    revision: i64,
    mut each: impl FnMut(&KeyValue),
) -> Result<(), Error> {
    for (key, range_end) in scope.spans().iter().map(KeyRange::to_etcd) {
        let mut request = api::RangeRequest { key, range_end, revision, limit: PAGE_KEYS, ..Default::default() };
        loop {
            let page = client.range(request.clone()).await?;
            page.kvs.iter().for_each(&mut each);
            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            request.key = [&last.key[..], &[0]].concat().into();
        }
    }
    Ok(())
}

/// Returns the keys that begin with any of `prefixes`.
pub(super) fn scope_of(prefixes: &[String]) -> Scope {
    Scope::new(&Vec::from_iter(prefixes.iter().map(|prefix| KeyRange::prefixed(prefix.clone().into()))))
}

/// Fails if one of `prefixes` names a folder without its slash, and so also matches some `keys` of that folder's
/// neighbours.
pub(super) fn check_folders<'a>(
    prefixes: &[String],
    keys: impl Iterator<Item = &'a Bytes> + Clone,
) -> anyhow::Result<()> {
    for prefix in prefixes.iter().filter(|prefix| !prefix.ends_with('/')) {
        let mut rests = keys.clone().filter_map(|key| key.strip_prefix(prefix.as_bytes()));
        let is_folder = rests.clone().any(|rest| rest.starts_with(b"/"));
        if let Some(rest) = rests.find(|rest| is_folder && !rest.is_empty() && !rest.starts_with(b"/")) {
            let shown = escaped(prefix.as_bytes());
            bail!(
                "{shown} also matches {shown}{}; use --prefix={shown}/, and one more for each other folder",
                escaped(rest)
            );
        }
    }
    Ok(())
}
