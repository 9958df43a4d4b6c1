//! Makes `--force-new-cluster` act once.
//!
//! If the flag stayed in a member's settings, it would drop the other members at some later start, with the writes that
//! only they have. So the empty file `FORCED` records that it has acted. A start without the flag removes that file.

use std::fs;
use std::path::Path;

use anyhow::Context as _;

use super::{DataDir, create_file};

pub(super) const FORCED_FILE: &str = "FORCED";

/// Whether the flag has acted on this directory, and has been set at every start since.
pub fn has_acted(data_dir: &Path) -> bool {
    DataDir::is_founded(data_dir) && data_dir.join(FORCED_FILE).exists()
}

/// Records whether the member has started with the flag.
///
/// # Errors
/// Fails if the directory can't be written.
pub fn record(data_dir: &Path, has_flag: bool) -> anyhow::Result<()> {
    let file = data_dir.join(FORCED_FILE);
    let recorded = match (has_flag, file.exists()) {
        (true, false) => create_file(data_dir, FORCED_FILE, ""),
        (false, true) => fs::remove_file(&file),
        _ => Ok(()),
    };
    recorded.with_context(|| file.display().to_string())
}

/// Says what to do about a flag that has acted.
pub fn advice(data_dir: &Path) -> String {
    format!(
        "Remove the flag. To force a new cluster again after another loss, delete {}. See \"Loss of a majority\" in \
         docs/operating/runbook.md",
        data_dir.join(FORCED_FILE).display()
    )
}
