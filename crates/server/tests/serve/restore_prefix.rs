//! Tests which cluster `tailwater archive restore --prefix` reaches, and what it asks first.

use std::path::Path;
use std::process::Stdio;

use tailwater_testkit::{lacks, wait_until};
use tempfile::TempDir;

use crate::support::{Server, outcome, tailwater};
use crate::terminal::Terminal;

fn address(server: &Server) -> String {
    format!("127.0.0.1:{}", server.port)
}

fn ask(server: &Server, words: &str) -> String {
    let mut command = tailwater(&words.split(' ').collect::<Vec<_>>());
    let output = command.args(["--endpoints", &address(server)]).stdout(Stdio::piped()).output().unwrap();
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a server with the keys /a and /b, and the arguments that restore the time when it had only /a.
fn archived() -> (Server, Vec<String>, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let archive = format!("--archive=file://{}", folder.path().display());
    let server = Server::start(&[&archive, "--bcrypt-cost=4"]);
    for (revision, words) in [(1.0, "put /a 1"), (2.0, "put /b 2")] {
        wait_until("it is archived", || server.find_metric("tailwater_archive_revision") >= Some(revision));
        ask(&server, words);
    }
    (server, ["archive", "restore", "--revision=2", "--prefix=/", &archive].map(str::to_owned).into(), folder)
}

#[test]
fn a_terminal_shows_the_cluster_and_the_counts_and_asks() {
    if lacks("script", "the tests in a terminal") {
        return;
    }
    let (server, restore, _folder) = archived();
    let (program, address) = (tailwater(&[]), address(&server));
    let start =
        |line: &[String]| Terminal::start(Path::new(program.get_program()), line, &[("ETCDCTL_ENDPOINTS", &address)]);
    for (keys, code, left) in [("\n", 1, "/b\n2\n"), ("\x04", 1, "/b\n2\n"), ("y\n", 0, "")] {
        let mut terminal = start(&restore);
        let screen = terminal.wait_for("0 to add, 0 to change, 1 to delete");
        assert!(screen.contains(&address), "{screen}");
        terminal.answer("[y/N]", keys);
        assert_eq!((terminal.end().0, ask(&server, "get /b").as_str()), (Some(code), left));
    }
    ask(&server, "put /b 3");
    let (code, screen) = start(&[restore, vec!["--yes".into()]].concat()).end();
    assert!(code == Some(0) && !screen.contains("warning"), "{screen}");
    assert_eq!(ask(&server, "get /b"), "");
}

#[test]
fn variables_give_a_script_a_login_but_never_another_cluster() {
    let ((server, restore, _folder), other) = (archived(), Server::start(&[]));
    let run = |flag: &str, variables: &[(&str, &str)]| {
        let mut command = tailwater(&[]);
        command.args(&restore).arg(flag).env("ETCDCTL_ENDPOINTS", address(&other)).envs(variables.iter().copied());
        outcome(command)
    };
    // Even without the refusal, the missing file would keep the command from connecting to the default address.
    let (code, errors) = run("--cacert=/missing", &[]);
    assert!(code == Some(1) && errors.contains("specify the cluster with --endpoints"), "{errors}");

    let own = format!("--endpoints=http://{}", address(&server));
    assert_eq!(run(&own, &[("ETCDCTL_CACERT", "/missing"), ("ETCDCTL_USER", "nobody")]), (Some(0), String::new()));
    assert_eq!(ask(&server, "get /b") + &ask(&other, "get /a"), "");

    for words in ["put /b 3", "user add root:secret", "user grant-role root root", "auth enable"] {
        ask(&server, words);
    }
    assert_eq!(run(&own, &[]).0, Some(1));
    assert_eq!(run(&own, &[("ETCDCTL_USER", "root:secret")]), (Some(0), String::new()));
    assert_eq!(ask(&server, "get /b --user=root:secret"), "");

    let (code, errors) = run(&format!("--endpoints={}", address(&other)), &[]);
    assert!(code == Some(1) && errors.contains("the archive belongs to cluster"), "{errors}");
    assert_eq!(ask(&other, "get /a"), "");
}

#[test]
fn a_terminal_asks_although_the_output_goes_to_a_pipe() {
    if lacks("script", "the tests in a terminal") {
        return;
    }
    let (server, restore, _folder) = archived();
    let line = format!(
        "{} {} --endpoints={} 2>&1 | cat",
        tailwater(&[]).get_program().display(),
        restore.join(" "),
        address(&server)
    );
    let mut terminal = Terminal::start(Path::new("/bin/sh"), &["-c".to_owned(), line], &[]);
    terminal.answer("[y/N]", "n\n");
    terminal.end();
    assert_eq!(ask(&server, "get /b"), "/b\n2\n");
}

#[test]
fn a_lagging_archive_an_unused_prefix_and_missing_rights_are_named() {
    let ((server, _, folder), copy) = (archived(), tempfile::tempdir().unwrap());
    server.signal("STOP");
    tailwater_testkit::command("cp").arg("-aT").args([folder.path(), copy.path()]).status().unwrap();
    server.signal("CONT");
    let users =
        "user add root:x,user grant-role root root,role add r,role grant-permission r read / --prefix,user add u:x";
    users
        .split(',')
        .chain(["user grant-role u r", "put /new 1", "auth enable"])
        .for_each(|words| drop(ask(&server, words)));
    let (archive, address) = (format!("--archive=file://{}", copy.path().display()), address(&server));
    let run = |flags: &[&str]| {
        let restore = ["archive", "restore", "--latest", &archive, "--endpoints", &address, "--user=u:x"];
        outcome(tailwater(&[&restore, flags].concat())).1
    };
    assert!(run(&["--prefix=/typo"]).contains("no key has this prefix"));
    for more in ["--yes", "--dry-run"] {
        let errors = run(&["--prefix=/new", more]);
        assert!(
            errors.contains("get --rev=4") && errors.contains("nothing was written: cannot write /new"),
            "{errors}"
        );
    }
}

#[test]
fn a_script_does_not_delete_a_prefix_that_the_backup_lacks() {
    let server = Server::start(&[]);
    ask(&server, "put /app/key 1");
    let restore = ["restore", "--revision=1", "--prefix=/app/", "--endpoints", &address(&server)];
    let (code, errors) = outcome(tailwater(&restore));
    assert!(code == Some(1) && errors.contains("warning: /app/ was empty at revision 1"), "{errors}");
    assert_eq!(ask(&server, "get /app/key"), "/app/key\n1\n");
    assert_eq!(outcome(tailwater(&[&restore[..], &["--yes"]].concat())).0, Some(0));
    assert_eq!(ask(&server, "get /app/key"), "");
}
