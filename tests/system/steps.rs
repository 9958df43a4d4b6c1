//! Checks that the scripts behind `make test` and CI can't pass silently.

/// Runs `script` with scripts/test/steps.sh, and returns whether it passed, and its summary.
fn run(script: &str, no_skips: &str) -> (bool, String) {
    let mut bash = tailwater_testkit::command("bash");
    bash.args(["-euc", &format!("source scripts/test/steps.sh; {script}")]);
    bash.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).env("CI", "true").env("TEST_NO_SKIPS", no_skips);
    let output = bash.env_remove("TEST_REPORT").env_remove("ACCEPTANCE").output().expect("bash runs");
    let text = String::from_utf8_lossy(&output.stdout);
    (output.status.success(), text.split_once("== summary").expect("a summary").1.to_owned())
}

#[test]
fn a_skip_is_listed_and_fails_only_if_skips_are_forbidden() {
    for (no_skips, passes) in [("", true), ("1", false)] {
        let (passed, summary) = run("suite() { left_out 'no browser'; echo ignored; }; step one 60 suite", no_skips);
        assert!(passed == passes && summary.contains("LEFT OUT: no browser"), "TEST_NO_SKIPS={no_skips}: {summary}");
    }
}

#[test]
fn a_failed_step_fails_the_run_after_the_later_steps() {
    for kind in ["check", "beside"] {
        let (passed, summary) = run(&format!("{kind} one 60 false; join_steps; step two 60 true"), "");
        assert!(!passed && summary.contains("FAILED") && summary.contains("two"), "{kind}: {summary}");
    }
}

#[test]
fn a_step_over_its_budget_passes_with_a_warning() {
    let (passed, summary) = run("step one 0 sleep 1", "1");
    assert!(passed && summary.contains("WARNING: one took"), "{summary}");
}

#[test]
fn a_suite_keeps_its_options_and_forgets_the_callers_settings() {
    let script = "export ETCD_NAME=a ETCDCTL_ENDPOINTS=b TAILWATER_ARCHIVE=c TAILWATER_BIN=d; forget_settings; \
                  step \"kept ${ETCD_NAME:-}${ETCDCTL_ENDPOINTS:-}${TAILWATER_ARCHIVE:-}$TAILWATER_BIN.\" 60 true";
    let (passed, summary) = run(script, "");
    assert!(passed && summary.contains("kept d."), "{summary}");
}
