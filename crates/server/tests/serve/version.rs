//! Tests which commit a build reports.

use std::path::Path;
use std::process::Stdio;

use tailwater_testkit::lacks;

use crate::support::tailwater;

#[path = "../../build.rs"]
#[allow(dead_code, clippy::print_stdout, reason = "its main function is for Cargo")]
mod build;

fn git(dir: &Path, arguments: &[&str]) {
    let mut command = tailwater_testkit::command("git");
    command.args(["-c", "user.name=x", "-c", "user.email=x@example.com"]);
    // The user's own settings may name hooks or templates.
    command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    let output = command.args(arguments).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_first_line_is_the_version_and_a_second_one_the_commit() {
    let output = tailwater(&["--version"]).stdout(Stdio::piped()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let mut lines = text.lines();
    assert_eq!(lines.next(), Some(concat!("tailwater ", env!("CARGO_PKG_VERSION"))));
    assert!(lines.next_back().is_some_and(|line| line.ends_with(" profile-guided optimisation")), "{text}");
    assert!(lines.next().is_none_or(|line| line.starts_with("commit ")), "{text}");
}

#[test]
fn a_commit_is_known_only_in_the_repository_that_has_the_file() {
    if lacks("git", "the commit in `--version`") {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let package = home.path().join("crates/server");
    std::fs::create_dir_all(&package).unwrap();
    std::fs::write(package.join("build.rs"), "").unwrap();
    assert_eq!(build::commit(&package), None, "an archive");
    git(home.path(), &["init", "--quiet"]);
    git(home.path(), &["commit", "--quiet", "--allow-empty", "--message=another project"]);
    assert_eq!(build::commit(&package), None, "an archive inside of another repository");
    git(home.path(), &["add", "."]);
    git(home.path(), &["commit", "--quiet", "--message=this project"]);
    let commit = build::commit(&package).unwrap();
    assert_eq!(commit.len(), 12, "{commit}");
    let other = tempfile::tempdir().unwrap();
    git(other.path(), &["clone", "--quiet", home.path().to_str().unwrap(), "copy"]);
    let copy = other.path().join("copy/crates/server");
    assert_eq!(build::commit(&copy), Some(commit), "another folder");
    // A missing path would make Cargo rerun the script in every build.
    let watched = build::watched(&copy);
    assert!(watched.len() >= 2 && watched.iter().all(|path| copy.join(path).exists()), "{watched:?}");
}
