//! The program's version and the commit that it was built from. `build.rs` finds the commit.

/// Returns the text that `tailwater --version` prints after the program name: the version, and the commit on a second
/// line if it is known.
pub(crate) fn long() -> String {
    with_commit(option_env!("TAILWATER_COMMIT"))
}

fn with_commit(commit: Option<&str>) -> String {
    let version = env!("CARGO_PKG_VERSION");
    match commit {
        Some(commit) if !commit.is_empty() => format!("{version}\ncommit {commit}"),
        _ => version.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_commit_is_left_out() {
        let version = env!("CARGO_PKG_VERSION");
        assert_eq!((with_commit(None), with_commit(Some(""))), (version.to_owned(), version.to_owned()));
        assert_eq!(with_commit(Some("abc")), format!("{version}\ncommit abc"));
    }
}
