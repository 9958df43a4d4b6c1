//! Generates the reference of commands and flags from the program's help.

use std::process::Command;

use tailwater_tests::{Kind, program};

use super::{read, root};

const PAGE: &str = "docs/reference/commands.md";
const HEAD: &str = "\
# Commands and flags
This page is the program's own `--help`. `UPDATE=1 make test ONLY=manual::reference` writes it.

The client commands, such as `get` and `member`, are [etcdctl's](compatibility/tools.md).
Under the name `etcd`, the program takes [etcd's flags](compatibility/flags.md).
";

/// Returns the sections of a command and its subcommands.
fn sections(path: &[&str]) -> String {
    let mut command = Command::new(program(Kind::Tailwater).expect("the program"));
    let output = command.args(&path[1..]).arg("--help").env_clear().output().expect("it starts");
    assert!(output.status.success(), "{output:?}");
    let help = String::from_utf8_lossy(&output.stdout).lines().map(str::trim_end).collect::<Vec<_>>().join("\n");
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names = listed.filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help");
    let below: String = names.map(|name| sections(&[path, &[name]].concat())).collect();
    format!("\n{} {}\n```\n{help}\n```\n{below}", "#".repeat(path.len().max(2)), path.join(" "))
}

#[test]
fn the_reference_is_the_programs_help() {
    let page = format!("{HEAD}{}", sections(&["tailwater"]));
    assert!(page.contains("### tailwater archive restore") && page.contains("--upstream"));
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(root().join(PAGE), &page).expect("the page can be written");
    }
    assert!(read(PAGE) == page, "{PAGE} is outdated; run `UPDATE=1 make test ONLY=manual::reference`");
}
