//! The program's version, its commit, and how it was optimised. `build.rs` finds the last two.

/// Returns the text that `tailwater --version` prints after the program name: the version, the commit on a second line
/// if it is known, and whether the build used a profile.
pub(crate) fn long() -> String {
    text(option_env!("TAILWATER_COMMIT"), env!("TAILWATER_HAS_PROFILE") == "true")
}

fn text(commit: Option<&str>, has_profile: bool) -> String {
    let version = env!("CARGO_PKG_VERSION");
    let build = format!("built {} profile-guided optimisation", if has_profile { "with" } else { "without" });
    match commit {
        Some(commit) if !commit.is_empty() => format!("{version}\ncommit {commit}\n{build}"),
        _ => format!("{version}\n{build}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_commit_is_left_out() {
        let version = env!("CARGO_PKG_VERSION");
        for commit in [None, Some("")] {
            assert_eq!(text(commit, false), format!("{version}\nbuilt without profile-guided optimisation"));
        }
        assert_eq!(text(Some("abc"), true), format!("{version}\ncommit abc\nbuilt with profile-guided optimisation"));
    }
}
