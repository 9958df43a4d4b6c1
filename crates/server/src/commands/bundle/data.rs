//! Finds a member's data on a machine, and checks that it belongs to a bundle.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use tailwater_data_dir::{IDENTITY_FILE, is_written_here, owner_in_cluster};

use super::file::Bundle;
use super::node::Role;
use super::settings::{CLUSTER, DATA_DIR, PEER_PORT, TOKEN, url};

/// Where the units of all releases keep a member's data.
pub(super) const DATA: [&str; 2] = ["/var/lib/tailwater", "/var/lib/private/tailwater"];
const WAY_OUT: &str = "To keep the data, see \"Keep a data disk\" in docs/operating/bundles.md";

/// Returns the directory with the data that the bundle's node would start from.
pub(super) fn find(bundle: &Bundle) -> Option<PathBuf> {
    if bundle.node.role != Role::Member {
        return None;
    }
    // A relative path begins in the unit's directory.
    let wanted = bundle.settings.get(DATA_DIR).map(|path| Path::new(DATA[0]).join(path));
    let paths: Vec<PathBuf> = DATA.iter().map(PathBuf::from).chain(wanted).filter(|path| has_data(path)).collect();
    // The unit's directory may only have a link to the wanted one.
    paths.iter().find(|path| path.join(IDENTITY_FILE).exists()).or(paths.first()).cloned()
}

fn has_data(path: &Path) -> bool {
    let mut names = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.any(|name| name.to_str().is_some_and(|name| name == IDENTITY_FILE || is_written_here(name)))
}

/// Fails unless the directory holds the data of the bundle's member.
pub(super) fn check_owner(path: &Path, bundle: &Bundle) -> anyhow::Result<()> {
    let (node, place) = (&bundle.node, path.display());
    let [cluster, token] = [CLUSTER, TOKEN].map(|name| bundle.settings.get(name).unwrap_or_default());
    let Some(owner) = owner_in_cluster(path, cluster, token) else {
        bail!("{place} has the data of a member, which may belong to another cluster. {WAY_OUT}");
    };
    // A member from `member add` has no name at its first start.
    let (found, wanted) = if owner.name.is_empty() {
        (owner.peer_urls.join(","), url(node, PEER_PORT))
    } else {
        (owner.name, node.name.clone())
    };
    ensure!(
        found == wanted,
        "{place} has the data of {found}, and the bundle is for {node}; install that member's bundle, or attach the \
         right disk. {WAY_OUT}"
    );
    Ok(())
}
