//! Generates the reference of commands and flags from the program's help.

use std::collections::BTreeMap;

use tailwater_tests::{Kind, program};

use super::{read, root};

const PAGE: &str = "docs/reference/commands.md";
const HEAD: &str = "\
# Commands and flags
This page is the program's own `--help`. `UPDATE=1 make test ONLY=manual::reference` writes it.

Flags that several commands share are listed once. [How commands connect](connecting.md) explains the flags of the connection.

`tailwater bench` has [its own page](bench-commands.md). The client commands, such as `get` and `member`, are [etcdctl's](compatibility/tools.md).
Under the name `etcd`, the program takes [etcd's flags](compatibility/flags.md).
";

const BENCH_PAGE: &str = "docs/reference/bench-commands.md";
const BENCH_HEAD: &str = "\
# Commands and flags of `tailwater bench`
This page is the program's own `--help`. `UPDATE=1 make test ONLY=manual::reference` writes it.

The other commands are in [Commands and flags](commands.md).
";

/// A shorter list of flags is repeated, because a link would save nothing.
const SHARED_FLAGS_MIN: usize = 4;

/// Returns what the program prints, which must fit 100 columns.
fn help(arguments: &[&str]) -> String {
    let mut command = tailwater_testkit::command(program(Kind::Tailwater).expect("the program"));
    let output = command.args(arguments).env_clear().output().expect("it starts");
    assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
    let help = String::from_utf8(output.stdout).expect("text");
    assert!(help.lines().all(|line| line.chars().count() <= 100 && !line.contains('\t')), "{help}");
    help
}

/// Returns the labels in the section of a help whose title begins with `title`.
fn labels<'a>(help: &'a str, title: &str) -> Vec<&'a str> {
    let rows = help.lines().skip_while(|line| !line.starts_with(title)).skip(1).take_while(|line| !line.is_empty());
    rows.filter_map(|row| row.strip_prefix("  ")?.split("  ").next()).filter(|label| !label.is_empty()).collect()
}

/// A page of the reference.
struct Page {
    text: String,
    /// The command at which each list of flags was printed.
    printed: BTreeMap<String, String>,
}

impl Page {
    fn render(head: &str, path: &[&str]) -> String {
        let mut page = Self { text: head.to_owned(), printed: BTreeMap::new() };
        page.add(path);
        page.text
    }

    /// Adds the sections of a command and its subcommands.
    fn add(&mut self, path: &[&str]) {
        let (name, help) = (path.join(" "), help(&[&path[1..], &["--help"]].concat()));
        let (mut kept, mut links) = (Vec::new(), String::new());
        for part in help.trim_end().split("\n\n") {
            let (title, rows) = part.split_once(":\n").unwrap_or_default();
            let is_long = title != "Options" && rows.matches("      --").count() >= SHARED_FLAGS_MIN;
            let first = self.printed.entry(rows.to_owned()).or_insert_with(|| name.clone());
            if is_long && *first != name {
                links += &format!("* {title}: see [`{first}`](#{}).\n", first.replace(' ', "-"));
            } else if rows != "  -h, --help  Show this" {
                kept.push(part);
            }
        }
        let heading = "#".repeat(path.len().max(2));
        self.text += &format!("\n{heading} {name}\n```\n{}\n```\n{links}", kept.join("\n\n"));
        for below in labels(&help, "Commands:").into_iter().filter(|below| !["help", "bench"].contains(below)) {
            self.add(&[path, &[below]].concat());
        }
    }
}

#[test]
fn the_reference_is_the_programs_help() {
    let (main, bench) = (Page::render(HEAD, &["tailwater"]), Page::render(BENCH_HEAD, &["tailwater", "bench"]));
    assert!(main.contains("### tailwater archive restore") && main.contains("--upstream"));
    assert!(bench.contains("### tailwater bench put"));
    for (path, page) in [(PAGE, main), (BENCH_PAGE, bench)] {
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(root().join(path), &page).expect("the page can be written");
        }
        assert!(read(path) == page, "{path} is outdated; run `UPDATE=1 make test ONLY=manual::reference`");
    }
}

#[test]
fn the_help_command_knows_the_client_commands() {
    let main = help(&["help"]);
    let names: Vec<_> = labels(&main, "Clients").into_iter().flat_map(|names| names.split(", ")).collect();
    assert!(names.contains(&"get") && names.contains(&"lease"), "{main}");
    for name in names {
        let text = help(&["help", name]);
        assert_eq!(text, help(&[name, "--help"]));
        for below in labels(&text, "COMMANDS:") {
            assert!(help(&["help", name, below]).starts_with(&format!("NAME:\n  {name} {below} - ")));
        }
    }
}
