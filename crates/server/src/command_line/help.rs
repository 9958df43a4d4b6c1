//! Renders help for the program's own commands at a given width. Help for etcdctl's commands is in `tailwater_ctl`.

mod examples;
mod serve;

use clap::{Arg, ArgAction, Command};
use tailwater_text::wrap;

/// The last section of the program's help, which lists the commands of `tailwater_ctl`.
const CLIENTS_TITLE: &str = "Clients, with etcdctl's arguments and ETCDCTL_* variables";
const CLIENTS: &[(&str, &str)] = &[
    ("get, put, del, txn, watch", "Read, write and watch keys"),
    ("lease, lock, elect", "Leases, locks and elections"),
    ("member, move-leader, downgrade", "Change the members of a cluster"),
    ("endpoint, alarm, check", "Check a cluster"),
    ("compaction, defrag", "Free space"),
    ("user, role, auth", "Users and their rights"),
    ("make-mirror", "Copy keys to another cluster"),
    ("completion, version", "A script for your shell, and etcdctl's version"),
];

/// The last paragraph of the program's help.
const MANUAL: &str = "Each node serves the runbook at /ui/runbook. The whole manual is in manual/index.html, and as \
                      Markdown in docs/. Both are in the tarball, and in the package's /usr/share/doc/tailwater.";

/// A label, such as a flag, and the text beside it.
type Row = (String, String);

/// Replaces the help text for every command.
pub(super) fn install(root: Command, width: usize) -> Command {
    let mut described = root.clone();
    if let Some(serve) = described.find_subcommand_mut("serve") {
        *serve = serve::arrange(serve.clone());
    }
    described.build();
    with_help(root, &described, width)
}

/// `described` is `command` after clap has built it, so it has its full name and its inherited flags.
fn with_help(command: Command, described: &Command, width: usize) -> Command {
    command.override_help(render(described, width)).mut_subcommands(|below| {
        let described = described.find_subcommand(below.get_name()).expect("both have the same subcommands");
        with_help(below, described, width)
    })
}

fn render(command: &Command, width: usize) -> String {
    let paragraph = |text: &clap::builder::StyledStr| wrap::beside("", &text.to_string(), 0, width);
    let mut parts = Vec::from_iter(command.get_long_about().or(command.get_about()).map(paragraph));
    parts.push(usage(command, width));
    let examples = examples::render(command, width);
    parts.extend((!examples.is_empty()).then(|| format!("Examples:\n{examples}")));
    parts.extend(command.get_after_help().map(paragraph));
    for (title, rows) in sections(command) {
        let column = wrap::column(rows.iter().map(|(label, _)| label.as_str()), width);
        let rows: String = rows.iter().map(|(label, text)| wrap::beside(label, text, column, width)).collect();
        parts.push(wrap::beside("", &format!("{title}:"), 0, width) + &rows);
    }
    if command.get_name() == "tailwater" {
        parts.push(wrap::beside("", MANUAL, 0, width));
    }
    parts.join("\n")
}

fn usage(command: &Command, width: usize) -> String {
    const LABEL: &str = "Usage:";
    let usage = command.clone().render_usage().to_string();
    // Lines may break between alternatives, but not between a flag and its value.
    let usage = usage.trim_start_matches(LABEL).replace('|', " | ");
    let mut joined = String::new();
    for word in usage.split(' ') {
        let last = joined.rsplit([' ', '\n']).next().unwrap_or_default();
        let is_value = last.contains("--") && !last.contains('=') && word.starts_with('<') && !word.contains("--");
        joined.extend([if is_value { "=" } else { " " }, word]);
    }
    let forms: String = joined.lines().map(|form| wrap::beside("", form, LABEL.len() + 1, width)).collect();
    format!("{LABEL}{}", &forms[LABEL.len()..])
}

/// Returns the titles and rows of the subcommands, arguments and flags.
fn sections(command: &Command) -> Vec<(&str, Vec<Row>)> {
    let mut sections: Vec<(&str, Vec<Row>)> = Vec::new();
    let mut add = |title, row| match sections.iter_mut().find(|(known, _)| *known == title) {
        Some((_, rows)) => rows.push(row),
        None => sections.push((title, vec![row])),
    };
    for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
        let about = match below.get_name() {
            "help" => "Show the help of a command".to_owned(),
            _ => below.get_about().map(ToString::to_string).unwrap_or_default(),
        };
        add("Commands", (format!("  {}", below.get_name()), about));
    }
    if command.get_name() == "tailwater" {
        for (names, about) in CLIENTS {
            add(CLIENTS_TITLE, (format!("  {names}"), (*about).to_owned()));
        }
    }
    let mut arguments: Vec<_> = command.get_arguments().filter(|argument| !argument.is_hide_set()).collect();
    arguments.sort_by_key(|argument| !argument.is_positional());
    for argument in arguments {
        let title = match argument.get_help_heading() {
            Some(title) => title,
            None if argument.is_positional() => "Arguments",
            None if argument.is_global_set() => "Options of all subcommands",
            None => "Options",
        };
        add(title, (label(argument), description(argument)));
    }
    sections
}

/// Whether a flag is a boolean that needs no value to turn it on.
fn is_switch(argument: &Arg) -> bool {
    argument.is_require_equals_set() || !argument.get_action().takes_values()
}

/// Returns the default value, unless it is empty or the flag is a switch that defaults to off.
fn default(argument: &Arg) -> Option<&str> {
    let default = argument.get_default_values().first()?.to_str()?;
    Some(default).filter(|default| !(default.is_empty() || is_switch(argument) && *default == "false"))
}

/// Returns a flag's name and the placeholder for its value. A switch gets a placeholder only if it is on by default.
fn label(argument: &Arg) -> String {
    let Some(name) = argument.get_long() else { return format!("  {argument}") };
    let short = argument.get_short().map_or("   ".to_owned(), |short| format!("-{short},"));
    let value = match argument.get_value_names().unwrap_or_default() {
        _ if is_switch(argument) && description(argument).ends_with("true]") => "=BOOL".to_owned(),
        _ if is_switch(argument) => String::new(),
        [value] => format!("={value}"),
        values => values.iter().flat_map(|value| [" ", value.as_str()]).collect(),
    };
    format!("  {short} --{name}{value}")
}

/// Returns a flag's description, followed by its choices and its default unless the description already mentions them.
fn description(argument: &Arg) -> String {
    if matches!(argument.get_action(), ArgAction::Help) {
        return "Show this".to_owned();
    }
    let mut text = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    let choices = if is_switch(argument) { Vec::new() } else { argument.get_possible_values() };
    if !choices.iter().all(|choice| text.contains(choice.get_name())) {
        let choices = choices.iter().map(|choice| match choice.get_help() {
            Some(help) => format!("\"{}\" ({help})", choice.get_name()),
            None => format!("\"{}\"", choice.get_name()),
        });
        text = format!("{text}: {}", choices.collect::<Vec<_>>().join(", "));
    }
    for alias in argument.get_visible_aliases().unwrap_or_default() {
        text = format!("{text} [alias:\u{a0}--{alias}]");
    }
    if let Some(default) = default(argument).filter(|_| !text.contains("[default: ")) {
        text = format!("{text} [default: {default}]");
    }
    text.replace("[default: ", "[default:\u{a0}")
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use tailwater_config::Config;
    use tailwater_config::flags::names;

    use super::*;

    /// Returns the words after `tailwater` that name `command` and each command below it.
    fn paths(command: &Command) -> Vec<Vec<String>> {
        let below = command.get_subcommands().filter(|below| !below.is_hide_set() && below.get_name() != "help");
        let below = below
            .flat_map(|below| paths(below).into_iter().map(|path| [vec![below.get_name().to_owned()], path].concat()));
        std::iter::once(Vec::new()).chain(below).collect()
    }

    fn root(width: usize) -> Command {
        install(crate::command_line::parser(), width)
    }

    fn help(root: &mut Command, line: &str) -> String {
        let error = root.try_get_matches_from_mut(line.split_whitespace()).expect_err("help");
        assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}: {error}");
        error.to_string()
    }

    #[test]
    fn each_help_fits_and_has_an_example() {
        for width in [80, 100] {
            let mut root = root(width);
            for path in paths(&crate::command_line::commands()).iter().map(|path| path.join(" ")) {
                let text = help(&mut root, &format!("tailwater {path} --help"));
                assert_eq!(text, help(&mut root, &format!("tailwater help {path}")));
                assert!(text.lines().all(|line| line.chars().count() <= width), "wider than {width}: {text}");
                assert!(text.contains(&format!("\n    tailwater {path}")), "examples.txt lacks tailwater {path}");
                assert!(text.split(" --").all(|flag| flag.matches("[default: ").count() <= 1), "{text}");
                assert!(!text.contains("[default: ]") && !text.contains("=false "), "{text}");
            }
        }
    }

    #[test]
    fn the_examples_are_valid() {
        for (_, line) in examples::all() {
            let arguments = line.split(' ').skip(1).map(|word| word.replace('\'', "")).collect();
            let command =
                crate::command_line::read(arguments, &[], |_| None).unwrap_or_else(|error| panic!("{line}: {error}"));
            if let crate::command_line::Command::Serve(flags) = command {
                Config::from_flags(&flags).expect(line);
            }
        }
    }

    #[test]
    fn the_main_help_lists_the_client_commands() {
        let mut listed: Vec<_> = CLIENTS.iter().flat_map(|(names, _)| names.split(", ")).collect();
        // This is only short for `compaction`.
        listed.push("compact");
        let mut known = tailwater_ctl::OWN_NAMES.to_vec();
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known);
    }

    #[test]
    fn each_flag_of_serve_is_shown_once_in_its_section() {
        let text = help(&mut root(100), "tailwater serve --help");
        let (_, list) = text.split_once("Usual flags:").expect("a list");
        for name in names().iter().filter(|name| *name != "unsafe-archive-heartbeat") {
            let is_it = |line: &&str| {
                line.strip_prefix("      --").is_some_and(|flag| flag.split(['=', ' ']).next() == Some(name))
            };
            assert_eq!(list.lines().filter(is_it).count(), 1, "--{name} in {text}");
        }
        for (title, first) in serve::GROUPS {
            assert_eq!(text.matches(&format!("\n{title}:\n      --{first}")).count(), 1, "{title}");
        }
        let usual = list.split("\n\n").next().expect("the first section");
        assert_eq!(usual.matches("\n      --").count(), 12, "{usual}");
    }
}
