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

use super::{Common, table};
use crate::commands::connection::Purpose;

#[derive(Clone, Debug, Args)]
pub(crate) struct Flags {
    /// Only the keys that begin with this text
    #[arg(default_value = "")]
    prefix: String,
    /// Read a snapshot of Tailwater or etcd, or the file member/snap/db of a stopped etcd
    #[arg(long, value_name = "FILE", conflicts_with = "endpoints")]
    snapshot: Option<PathBuf>,
    /// Rows in each table
    #[arg(long, default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(Flags { prefix, snapshot, limit, common }: &Flags) -> anyhow::Result<()> {
    let prefix = Bytes::from(prefix.clone());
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
        vec![share, binary(*live_bytes), binary(*history_bytes), keys.to_string(), versions.to_string(), readable(name)]
    };
    let titles = |last| ["SHARE", "LIVE", "HISTORY", "KEYS", "VERSIONS", last];
    let sum = Size { name: "(all)".into(), ..total.clone() };
    let text = [
        table(&titles("PREFIX"), children.iter().take(*limit).chain([&sum]).map(cells)),
        table(&titles("LARGEST KEYS"), largest_keys.iter().take(*limit).map(cells)),
    ];
    let [children, largest_keys] = [children, largest_keys].map(|sizes| sizes.iter().map(json).collect::<Value>());
    common.print(&json!({ "total": json(&total), "children": children, "largest_keys": largest_keys }), text.join("\n"))
}

/// The file is in the order of revisions, so this holds all key names in memory.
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
    sizes.iter().for_each(|(key, size)| usage.add(key, size));
    Ok(usage.finish())
}

fn json(size: &Size) -> Value {
    json!({
        "name": readable(&size.name), "is_key": size.is_key, "keys": size.keys, "live_bytes": size.live_bytes,
        "history_bytes": size.history_bytes, "versions": size.versions,
    })
}
