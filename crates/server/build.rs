//! Finds the commit that the program is built from: `TAILWATER_COMMIT` if set, otherwise git's HEAD.
//! Also notes whether the compiler is given a profile.
//!
//! A build from a source archive has no commit, even if the archive was unpacked inside another repository.

use std::path::Path;
use std::process::Command;

/// Length of the abbreviated commit hash.
const DIGITS: usize = 12;

fn main() {
    println!("cargo::rerun-if-env-changed=TAILWATER_COMMIT");
    println!("cargo::rerun-if-changed=build.rs");
    let has_profile = std::env::var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("profile-use="));
    println!("cargo::rustc-env=TAILWATER_HAS_PROFILE={has_profile}");
    if std::env::var("TAILWATER_COMMIT").is_ok_and(|commit| !commit.is_empty()) {
        // The compiler reads the variable itself.
        return;
    }
    let package = Path::new(".");
    if let Some(commit) = commit(package) {
        println!("cargo::rustc-env=TAILWATER_COMMIT={commit}");
        for path in &watched(package) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

/// Returns the abbreviated commit hash, if git tracks the package in the directory `package`.
pub(crate) fn commit(package: &Path) -> Option<String> {
    // Fails if the file is untracked.
    git(package, &["ls-files", "--error-unmatch", "build.rs"])?;
    Some(git(package, &["rev-parse", "HEAD"])?.chars().take(DIGITS).collect())
}

/// Returns the files that change with each commit. Missing files are omitted, because Cargo would treat them as changed
/// in every build.
pub(crate) fn watched(package: &Path) -> Vec<String> {
    let branch = git(package, &["symbolic-ref", "--quiet", "HEAD"]);
    // The reflog of HEAD grows with each commit, even if the branch has no ref file yet.
    let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(package, &["rev-parse", "--git-path", name]));
    paths.filter(|path| package.join(path).exists()).collect()
}

/// Runs git in `folder` and returns its output, or `None` if git fails or isn't installed.
fn git(folder: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    // If the build runs in a git hook, these variables point to the hook's repository.
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_PREFIX"] {
        command.env_remove(variable);
    }
    let output = command.args(arguments).current_dir(folder).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
