//! Finds the programs that tests run, and reports tests that are skipped because a program is missing.

use std::env;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;

use crate::command;

/// Finds a program of this workspace, such as `tailwater-bench`: through its variable (`TAILWATER_BENCH`), or else in
/// the build that the running test belongs to.
///
/// # Errors
/// When the program isn't found. The message explains the fix.
pub fn built(name: &str) -> anyhow::Result<PathBuf> {
    find(name, profile_folder(), "cargo build --workspace --bins --examples")
}

/// Finds another program, such as `etcdutl`: through its variable (`ETCDUTL`), or else where `make reference` puts it,
/// or else on PATH.
///
/// # Errors
/// When the program isn't found. The message explains the fix.
pub fn tool(name: &str) -> anyhow::Result<PathBuf> {
    let reference = profile_folder().map(|profile| profile.with_file_name("reference"));
    let path = env::var_os("PATH");
    find(name, reference.into_iter().chain(path.iter().flat_map(env::split_paths)), "make reference")
}

/// Reports that a test is skipped, and why. `make test` lists these reports at the end.
///
/// # Panics
/// With `TEST_NO_SKIPS=1`, which `.ci/run` sets.
pub fn left_out(test: &str, reason: &str) {
    let line = format!("LEFT OUT: {test}: {reason}\n");
    // Test runners hide what a passing test prints, so write to the report file if there is one. Otherwise write
    // directly to stderr, because `cargo test` captures only the print macros.
    let written = match env::var_os("TEST_REPORT") {
        Some(report) => {
            OpenOptions::new().append(true).open(report).and_then(|mut file| file.write_all(line.as_bytes()))
        }
        None => std::io::stderr().write_all(line.as_bytes()),
    };
    written.expect("the skip can be reported");
    assert!(env::var("TEST_NO_SKIPS").as_deref() != Ok("1"), "{line}");
}

/// Returns true, and reports `test` as [`left_out`], unless `program --version` works on this machine.
#[must_use]
pub fn lacks(program: &str, test: &str) -> bool {
    let works = command(program).arg("--version").output().is_ok_and(|output| output.status.success());
    if !works {
        left_out(test, &format!("it needs the program `{program}`"));
    }
    !works
}

fn find(name: &str, folders: impl IntoIterator<Item = PathBuf>, remedy: &str) -> anyhow::Result<PathBuf> {
    let variable = name.to_uppercase().replace(['-', '/'], "_");
    let chosen = env::var_os(&variable).filter(|path| !path.is_empty()).map(PathBuf::from);
    chosen
        .or_else(|| folders.into_iter().map(|folder| folder.join(name)).find(|file| file.is_file()))
        .with_context(|| format!("can't find {name}: run `{remedy}`, or set {variable}"))
}

/// Returns `target/<profile>` of the running test. It is found by cargo's lock file, because the layout below it changes.
fn profile_folder() -> Option<PathBuf> {
    Some(env::current_exe().ok()?.ancestors().find(|folder| folder.join(".cargo-lock").exists())?.to_owned())
}
