//! Chooses between the data directory of a systemd unit and the one in `TAILWATER_DATA_DIR`.
//!
//! The unit passes its own directory as a flag, and releases up to 0.4.0 then ignore the variable. So either directory
//! may have the data, and the other one an old copy. The rule is that a member stays in the directory that it has used
//! last, for as long as that holds data. If the wanted one holds data too, it may be a restored backup, so the operator
//! must decide.
//!
//! Two entries record the choice:
//! - `LINK` in the unit's directory leads to the directory in use, if that is another one.
//! - `UNUSED` marks a copy that the member has run without.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use super::log_owner::is_same;
use super::{IDENTITY_FILE, is_written_here, old_data};

/// Earlier releases refuse to begin a member beside this name, so none of them comes up empty after a rollback. The
/// package's `prerm` and the manual use the link too.
const LINK: &str = "state.generation-in-TAILWATER_DATA_DIR";
const UNUSED: &str = "UNUSED_COPY";

/// The directory to use.
pub struct Choice {
    /// The data directory.
    pub path: PathBuf,
    /// Why that isn't the wanted one, and how to move the data.
    pub warning: Option<String>,
}

/// The operator must decide between two directories.
#[derive(Debug, thiserror::Error)]
#[error(
    "TAILWATER_DATA_DIR asks for {wanted}, which holds data, but this member has run in {path}. If {wanted} is a \
     restored backup, move the contents of {path} elsewhere. If it is an old copy, set the variable to {path}. See \
     \"A setting is ignored\" in docs/operating/runbook.md"
)]
pub struct BothHoldData {
    wanted: PathBuf,
    path: PathBuf,
}

/// `own` is the unit's directory, and `wanted` is the same one unless the variable names another. If both hold data,
/// `allows_old_data` lets the member stay where it has run.
///
/// # Errors
/// Fails with [`BothHoldData`], or if the directory holds an old copy or the choice can't be recorded.
pub fn choose(own: &Path, wanted: &Path, allows_old_data: bool) -> anyhow::Result<Choice> {
    let linked = own.join(LINK).canonicalize().ok();
    let in_use = linked.as_deref().into_iter().chain([own]).find(|path| holds_data(path));
    let path = in_use.filter(|in_use| !is_same(in_use, wanted)).unwrap_or(wanted);
    ensure!(
        path == wanted || !holds_data(wanted) || wanted.join(UNUSED).exists() || allows_old_data,
        BothHoldData { wanted: wanted.to_owned(), path: path.to_owned() }
    );
    let mark = path.join(UNUSED);
    ensure!(
        !(mark.exists() && holds_data(path)),
        "data directory {} holds an old copy, because this member has run in another directory since. Empty it, and \
         move the current data there. To start from this copy anyway, remove {}",
        path.display(),
        mark.display()
    );
    remove(&mark).ok();
    record(own, path).with_context(|| format!("can't record in {} which data directory is in use", own.display()))?;
    let warning = (path != wanted).then(|| pass_over(wanted, path));
    Ok(Choice { path: path.to_owned(), warning })
}

fn holds_data(path: &Path) -> bool {
    let is_data = |name: &str| name == IDENTITY_FILE || is_written_here(name) || old_data::is_set_aside(name);
    let mut names = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.any(|name| name != LINK && name.to_str().is_some_and(is_data))
}

/// Makes `LINK` lead to `path`, or removes it if that is `own`.
fn record(own: &Path, path: &Path) -> io::Result<()> {
    let link = own.join(LINK);
    if is_same(own, path) {
        return remove(&link);
    }
    if is_same(&link, path) {
        return Ok(());
    }
    let staged = own.join(".next-data-dir");
    remove(&staged)?;
    symlink(path, &staged)?;
    fs::rename(staged, link)?;
    File::open(own)?.sync_all()
}

/// Marks the data in `wanted` as old, if there is any. Returns the warning.
fn pass_over(wanted: &Path, in_use: &Path) -> String {
    let mut steps = format!("move the contents of {} there", in_use.display());
    if holds_data(wanted) {
        // If the unit may not write there, the member can't start there either.
        fs::write(wanted.join(UNUSED), format!("The member has run in {} since.\n", in_use.display())).ok();
        steps = format!("remove the old copy in that directory, and {steps}");
    }
    format!(
        "TAILWATER_DATA_DIR asks for {}, but this member has run in {}, and stays there. Set the variable to that. \
         Or stop the member, and {steps}",
        wanted.display(),
        in_use.display()
    )
}

fn remove(file: &Path) -> io::Result<()> {
    match fs::symlink_metadata(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        _ => fs::remove_file(file),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DataDir, DataDirError};

    fn directories() -> (tempfile::TempDir, [PathBuf; 3]) {
        let home = tempfile::tempdir().expect("a directory");
        let paths = ["own", "disk", "other"].map(|name| home.path().canonicalize().expect("there").join(name));
        paths.iter().try_for_each(fs::create_dir).expect("made");
        (home, paths)
    }

    fn fill(path: &Path) {
        fs::write(path.join(IDENTITY_FILE), "").expect("written");
    }

    fn empty(path: &Path) {
        fs::remove_file(path.join(IDENTITY_FILE)).expect("it held data");
    }

    /// Returns the directory, and whether there is a warning.
    fn chosen(own: &Path, wanted: &Path) -> (PathBuf, bool) {
        let choice = choose(own, wanted, false).expect("a choice");
        (choice.path, choice.warning.is_some())
    }

    #[test]
    fn the_variable_is_obeyed_once_the_data_has_moved() {
        let (_home, [own, disk, other]) = directories();
        fill(&own);
        assert_eq!(chosen(&own, &own), (own.clone(), false));
        for (from, to) in [(&own, &disk), (&disk, &other), (&other, &own)] {
            assert_eq!(chosen(&own, to), (from.clone(), true), "the data hasn't moved yet");
            empty(from);
            fill(to);
            assert_eq!(chosen(&own, to), (to.clone(), false));
        }
        assert!(!own.join(LINK).is_symlink());
    }

    #[test]
    fn a_restored_directory_is_not_passed_over() {
        let (_home, [own, disk, _]) = directories();
        fill(&own);
        fill(&disk);
        let refusal = choose(&own, &disk, false).err().expect("both hold data");
        let refusal = refusal.downcast::<BothHoldData>().expect("the operator may allow it").to_string();
        assert!([&own, &disk].iter().all(|path| refusal.contains(&path.display().to_string())), "{refusal}");
        empty(&own);
        assert_eq!(chosen(&own, &disk), (disk, false), "the refusal has marked nothing");
    }

    #[test]
    fn a_copy_that_the_member_has_run_without_is_refused() {
        let (_home, [own, disk, _]) = directories();
        fill(&own);
        fill(&disk);
        assert_eq!(choose(&own, &disk, true).expect("it is allowed").path, own);
        assert_eq!(chosen(&own, &disk), (own.clone(), true));
        empty(&own);
        assert!(choose(&own, &disk, true).is_err_and(|error| error.to_string().contains("holds an old copy")));
        empty(&disk);
        assert_eq!(chosen(&own, &disk), (disk.clone(), false));
        fill(&disk);
        assert_eq!(chosen(&own, &disk), (disk.clone(), false));
    }

    #[test]
    fn no_member_begins_in_the_directory_that_the_data_has_left() {
        let (_home, [own, disk, _]) = directories();
        fill(&disk);
        assert_eq!(chosen(&own, &disk), (disk, false));
        assert!(matches!(DataDir::lock(&own), Err(DataDirError::InTheWay { .. })));
    }
}
