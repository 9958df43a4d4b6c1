//! `tailwater du`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use tailwater_api::tenants::{Size, UsageRequest, UsageResponse};
use tailwater_model::readable;
use tailwater_model::usage::{self, Usage};
use tailwater_snapshot::{Change, Limits, SnapshotReader};
use tailwater_text::size::binary;

use super::names::{Spelling, shown};
use super::{Common, table};
use crate::commands::connection::Purpose;

#[derive(Clone, Debug, Args)]
pub(crate) struct Flags {
    /// Only the keys that begin with this text
    #[arg(default_value = "")]
    prefix: String,
    #[command(flatten)]
    spelling: Spelling,
    /// Read a snapshot of Tailwater or etcd, or the file member/snap/db of a stopped etcd
    #[arg(long, value_name = "FILE", conflicts_with = "endpoints")]
    snapshot: Option<PathBuf>,
    /// Rows in each table, of at most 200 prefixes and 10 keys
    #[arg(long, default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(Flags { prefix, spelling, snapshot, limit, common }: &Flags) -> anyhow::Result<()> {
    let prefix = spelling.prefix(prefix)?;
    let UsageResponse { total, children, largest_keys } = match snapshot {
        Some(path) => of_file(path, prefix).with_context(|| path.display().to_string())?,
        None => {
            common
                .connect(Purpose::Read)
                .await?
                .ask("/tailwater.tenants.v1.Tenants/Usage", &UsageRequest { prefix })
                .await?
        }
    };
    let total = total.unwrap_or_default();
    let cells = |size: &Size| {
        let share = format!("{}%", 100 * usage::bytes(size) / usage::bytes(&total).max(1));
        let Size { keys, live_bytes, history_bytes, versions, name, .. } = size;
        vec![share, binary(*live_bytes), binary(*history_bytes), keys.to_string(), versions.to_string(), shown(name)]
    };
    let titles = |last| ["SHARE", "LIVE", "HISTORY", "KEYS", "VERSIONS", last];
    let sum = Size { name: "(all)".into(), ..total.clone() };
    let largest = &children[..children.len().min(*limit)];
    let text = [
        table(&titles("PREFIX"), largest.iter().chain(&others(&total, largest)).chain([&sum]).map(cells)),
        table(&titles("LARGEST KEYS"), largest_keys.iter().take(*limit).map(cells)),
    ];
    let is_limited_here = *limit <= children.len() && common.write_out == "table";
    if !is_limited_here && others(&total, &children).is_some() {
        let count = children.len();
        tailwater_ctl::complain(&format!(
            "warning: du shows only the {count} largest prefixes; specify a longer prefix to see more"
        ));
    }
    let [children, largest_keys] = [children, largest_keys].map(|sizes| sizes.iter().map(json).collect::<Value>());
    common.print(&json!({ "total": json(&total), "children": children, "largest_keys": largest_keys }), text.join("\n"))
}

/// Returns the part of `total` that `listed` doesn't account for, if any.
fn others(total: &Size, listed: &[Size]) -> Option<Size> {
    let rest = |field: fn(&Size) -> u64| field(total).saturating_sub(listed.iter().map(field).sum());
    let others = Size {
        name: "(others)".into(),
        is_key: false,
        keys: rest(|size| size.keys),
        live_bytes: rest(|size| size.live_bytes),
        history_bytes: rest(|size| size.history_bytes),
        versions: rest(|size| size.versions),
    };
    (others.versions > 0).then_some(others)
}

/// Computes the usage from a snapshot file. The file is ordered by revision rather than by key, so this function keeps
/// all key names in memory.
fn of_file(path: &Path, prefix: Bytes) -> anyhow::Result<UsageResponse> {
    let reader = SnapshotReader::open(std::fs::File::open(path)?, Limits::default())?;
    if reader.has_trailer() {
        reader.verify_trailer()?;
    }
    let (mut history, mut sizes) = (reader.history()?, BTreeMap::<Vec<u8>, Size>::new());
    while let Some((_, change)) = history.next()? {
        let (key, value_bytes) = match &change {
            Change::Put { key_value, .. } => (&key_value.key[..], Some(key_value.value.len())),
            Change::Delete { key } => (&key[..], None),
            Change::Bump => continue,
        };
        if key.starts_with(&prefix) {
            usage::add_version(sizes.entry(key.to_vec()).or_default(), key.len(), value_bytes);
        }
    }
    let mut usage = Usage::new(prefix);
    for (key, size) in &sizes {
        usage.add(key, size);
    }
    Ok(usage.finish())
}

fn json(size: &Size) -> Value {
    json!({
        "name": readable(&size.name), "is_key": size.is_key, "keys": size.keys, "live_bytes": size.live_bytes,
        "history_bytes": size.history_bytes, "versions": size.versions,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_that_are_left_out_are_added_up() {
        let left_out = |count: usize| {
            let (mut usage, mut size) = (Usage::new(Bytes::new()), Size::default());
            usage::add_version(&mut size, 7, Some(3));
            (0..count).for_each(|number| usage.add(format!("/{number:04}/k").as_bytes(), &size));
            let UsageResponse { total, children, .. } = usage.finish();
            others(&total.expect("a total"), &children).map(|others| (others.keys, others.live_bytes))
        };
        assert_eq!([0, 200, 1000].map(left_out), [None, None, Some((800, 8000))]);
    }
}
