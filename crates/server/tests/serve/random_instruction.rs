//! The program doesn't depend on the processor's random instruction.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::support::{Server, outcome};

/// AWS-LC's `rdrand rcx`, and the start of the jump that it takes on a failure.
const RDRAND: &[u8] = b"\x48\x0f\xc7\xf1\x73";
/// `clc` reports a failure, and three `nop` fill the rest.
const FAILURE: &[u8] = b"\xf8\x90\x90\x90";

#[test]
#[cfg(target_arch = "x86_64")]
fn keys_are_generated_although_the_instruction_always_fails() {
    let mut code = fs::read(env!("CARGO_BIN_EXE_tailwater")).unwrap();
    let places: Vec<_> = memchr::memmem::find_iter(&code, RDRAND).collect();
    assert!(!places.is_empty(), "AWS-LC has changed how it reads the instruction");
    for at in places {
        code[at..at + FAILURE.len()].copy_from_slice(FAILURE);
    }
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let copy = home.path().join("tailwater");
    fs::write(&copy, code).unwrap();
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = tailwater_testkit::command(copy);
    command.args(["bundle", "create"]).arg(home.path().join("bundles")).arg("m1=192.0.2.1");
    command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::piped());
    let (code, said) = outcome(command);
    assert_eq!(code, Some(0), "{said}");
}

#[test]
fn a_command_under_a_lock_does_not_inherit_the_mask() {
    let variables = Server::start(&[]).command("lock l env").unwrap();
    assert!(variables.contains("ETCD_LOCK_KEY") && !variables.contains("OPENSSL_"), "{variables}");
}
