//! The help text of `tailwater serve`: the most common flags first, then the others by topic.

use std::fmt::Write as _;

/// Line width, and the column where descriptions start.
const WIDTH: usize = 110;
const INDENT: usize = 40;

/// Title and first flag of each section, in the order in which the flags are declared.
const GROUPS: &[(&str, &str)] = &[
    ("Usual flags", "name"),
    ("Cluster", "initial-cluster-token"),
    ("Storage and memory", "auto-compaction-mode"),
    ("Clients", "prefixes"),
    ("HTTP and JSON", "listen-client-http-urls"),
    ("Logs and metrics", "listen-metrics-urls"),
    ("Users", "auth-token"),
    ("Archive", "archive"),
    ("In front of an etcd", "follow-etcd"),
    ("Audit log", "audit-log"),
    ("Distributed tracing", "enable-distributed-tracing"),
    ("First start without --initial-cluster", "discovery-srv"),
    ("TLS for clients", "cert-file"),
    ("TLS between nodes", "peer-cert-file"),
    ("TLS on both sides", "self-signed-cert-validity"),
];

const HEAD: &str = "\
Serve the etcd v3 API, with all or some roles in this process.

Usage: tailwater serve [--FLAG=VALUE]...

Examples:
  One node for this machine, with its data in default.tailwater:
    tailwater serve
  One node that other machines reach:
    tailwater serve --data-dir=/var/lib/tailwater \\
      --listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://10.0.0.1:2379
  A fanout that serves reads and watches beside it, on another port:
    tailwater serve --roles=fanout,gateway --upstream=http://127.0.0.1:2380 \\
      --listen-client-urls=http://127.0.0.1:3379 --advertise-client-urls=http://127.0.0.1:3379

Sizes take units (512MiB, 8GiB), and so do times (300ms, 5s, 1m). Each flag may also be set in the environment:
--data-dir as TAILWATER_DATA_DIR or ETCD_DATA_DIR. A flag wins, then TAILWATER_*.
";

/// Renders the help text for the flags of `command`.
pub(super) fn render(command: &clap::Command) -> String {
    let mut text = HEAD.to_owned();
    for argument in command.get_arguments() {
        let Some(name) = argument.get_long() else { continue };
        if let Some((title, _)) = GROUPS.iter().find(|(_, first)| *first == name) {
            write!(text, "\n{title}:\n").expect("writing to a string cannot fail");
        }
        let flag = format!("      --{name}{}", placeholder(name, argument));
        describe(&mut text, &flag, &description(argument));
    }
    text.push('\n');
    describe(&mut text, "  -h, --help", "Show this");
    text
}

/// Returns the placeholder for a flag's value, based on the last word of the flag's name. A boolean flag has a
/// placeholder only if it is on by default.
fn placeholder(name: &str, argument: &clap::Arg) -> String {
    let is_on = argument.get_default_values().first().is_some_and(|value| value == "true");
    match name.rsplit('-').next() {
        _ if argument.is_require_equals_set() => if is_on { "=false" } else { "" }.to_owned(),
        Some("bytes") => "=SIZE".to_owned(),
        Some("archive" | "endpoint") => "=URL".to_owned(),
        Some("etcd") => "=URLS".to_owned(),
        word => format!("={}", word.unwrap_or_default().to_uppercase()),
    }
}

/// Returns a flag's description with the default value appended, unless the description already explains the default.
fn description(argument: &clap::Arg) -> String {
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    let default = argument.get_default_values().first().and_then(|value| value.to_str()).unwrap_or_default();
    if default.is_empty() || help.contains("[default: ") { help } else { format!("{help} [default: {default}]") }
}

/// Writes a flag and its description side by side, or on separate lines if the flag is too long.
fn describe(text: &mut String, flag: &str, description: &str) {
    text.push_str(flag);
    let mut column = flag.chars().count();
    if column + 2 > INDENT {
        text.push('\n');
        column = 0;
    }
    text.extend(std::iter::repeat_n(' ', INDENT - column));
    column = INDENT;
    // Don't break the line between "[default:" and its value.
    for word in description.replace("[default: ", "[default:\u{a0}").split(' ') {
        let length = word.chars().count();
        if column > INDENT && column + 1 + length > WIDTH {
            text.push('\n');
            text.extend(std::iter::repeat_n(' ', INDENT));
            column = INDENT;
        } else if column > INDENT {
            text.push(' ');
            column += 1;
        }
        text.push_str(&word.replace('\u{a0}', " "));
        column += length;
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;
    use crate::flags::{Flags, names};

    #[test]
    fn each_flag_and_default_is_shown_once() {
        let text = render(&Flags::augment_args(clap::Command::new("serve")));
        for name in names() {
            let is_it = |line: &&str| {
                line.strip_prefix("      --").is_some_and(|flag| flag.split(['=', ' ']).next() == Some(&name))
            };
            let listed = text.split_once("Usual flags:").expect("a list").1.lines().filter(is_it).count();
            assert_eq!(listed, 1, "--{name} in {text}");
        }
        for (title, first) in GROUPS {
            assert!(names().iter().any(|name| name == first), "no --{first}");
            assert_eq!(text.matches(&format!("\n{title}:\n")).count(), 1, "{title}");
        }
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH + 6), "{text}");
        // Each flag shows at most one default.
        let flags = text.split("\n      --").skip(1);
        assert!(flags.clone().all(|flag| flag.matches("[default: ").count() <= 1), "{text}");
        assert!(flags.count() > 70);
        let usual = text.split("\n\n").find(|part| part.starts_with("Usual flags")).expect("the first group");
        assert_eq!(usual.matches("\n      --").count(), 12, "{usual}");
    }
}
