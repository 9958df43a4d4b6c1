//! Formats a command's help as etcdctl does. When the program is invoked as `tailwater`, the text is also wrapped to
//! the terminal's width.

use tailwater_text::wrap;

use crate::command::{Command, Path};
use crate::flags::{Flag, Kind};
use crate::{API_VERSION, ETCDCTL_VERSION, help_width};

/// The distance between tab stops.
const TAB: usize = 8;

/// Returns a command's help text.
pub(crate) fn usage(path: &Path) -> String {
    let command = path.command();
    let is_root = path.is_root();
    let program = path.program;
    let mut lines = Vec::new();
    let name = if is_root { program.to_owned() } else { path.name() };
    section(&mut lines, "NAME", [format!("{name} - {}", command.summary)]);
    let words = [program, &path.name(), &adapted(command.arguments, program), "[flags]"];
    // Only the usage line of `completion` omits `[flags]`.
    let words = if command.name == "completion" { &words[..3] } else { &words[..] };
    let line: Vec<&str> = words.iter().copied().filter(|word| !word.is_empty()).collect();
    section(&mut lines, "USAGE", [line.join(" ")]);
    if is_root {
        section(&mut lines, "VERSION", [ETCDCTL_VERSION.to_owned()]);
    }
    if !command.subcommands.is_empty() {
        section(&mut lines, "API VERSION", [API_VERSION.to_owned()]);
    }
    if !command.examples.is_empty() {
        section(&mut lines, "Examples", adapted(command.examples, program).lines().map(str::to_owned));
    }
    if !command.subcommands.is_empty() {
        section(&mut lines, "COMMANDS", commands("", command));
    }
    if !command.description.is_empty() {
        section(&mut lines, "DESCRIPTION", adapted(command.description, program).trim().lines().map(str::to_owned));
    }
    let help = format!("  -h, --help[=false]\thelp for {}", if is_root { program } else { command.name });
    let own = path.own_flags().map(row).chain([("help", help)]);
    lines.extend(["OPTIONS:".to_owned()].into_iter().chain(sorted(own)).chain([String::new()]));
    if !is_root {
        let inherited = path.inherited_flags().map(row);
        lines.extend(["GLOBAL OPTIONS:".to_owned()].into_iter().chain(sorted(inherited)).chain([String::new()]));
    }
    if program == "etcdctl" { aligned(&lines) } else { wrapped(&lines, help_width()) }
}

/// Rewrites a text of etcdctl's help for the name under which the program runs. Under another name than etcdctl's, it
/// doesn't offer completion for PowerShell, which this program lacks.
fn adapted(text: &str, program: &str) -> String {
    if program == "etcdctl" {
        return text.to_owned();
    }
    let text = text.split_once("\nPowerShell:").map_or(text, |(before, _)| before);
    text.replace("|powershell", "").replace("etcdctl", program)
}

fn section(lines: &mut Vec<String>, title: &str, content: impl IntoIterator<Item = String>) {
    lines.push(format!("{title}:"));
    lines.extend(content.into_iter().map(|line| format!("  {line}")));
    lines.push(String::new());
}

/// Lists all subcommands recursively, sorted by name.
fn commands(prefix: &str, group: &Command) -> Vec<String> {
    let mut subcommands: Vec<_> = group.subcommands.iter().collect();
    subcommands.sort_by_key(|command| command.name);
    let rows = subcommands.into_iter().flat_map(|command| {
        let name = format!("{prefix}{}", command.name);
        let below = commands(&format!("{name} "), command);
        command.run.map(|_| format!("{name}\t{}", command.summary)).into_iter().chain(below)
    });
    rows.collect()
}

fn row(flag: &'static Flag) -> (&'static str, String) {
    let short = flag.short.map_or("   ".to_owned(), |short| format!("-{short},"));
    let default = match flag.kind {
        Kind::Bool => format!("[={}]", flag.default),
        Kind::Text => format!("=\"{}\"", flag.default),
        _ => format!("={}", flag.default),
    };
    (flag.name, format!("  {short} --{}{default}\t{}", flag.name, flag.help))
}

fn sorted(rows: impl Iterator<Item = (&'static str, String)>) -> impl Iterator<Item = String> {
    let mut rows: Vec<_> = rows.collect();
    rows.sort();
    rows.into_iter().map(|(_, row)| row)
}

/// Aligns the text after the first tab across adjacent lines.
fn aligned(lines: &[String]) -> String {
    let mut out = String::new();
    let first_cell = |line: &String| line.split_once('\t').map(|(cell, _)| cell.chars().count());
    for block in lines.chunk_by(|one, next| one.contains('\t') == next.contains('\t')) {
        let width = block.iter().filter_map(first_cell).max().map_or(0, |width| (width + 1).next_multiple_of(TAB));
        for line in block {
            match line.split_once('\t') {
                Some((cell, rest)) => {
                    let tabs = (width - cell.chars().count()).div_ceil(TAB);
                    out.extend([cell, &"\t".repeat(tabs), rest, "\n"]);
                }
                None => out.extend([line, "\n"]),
            }
        }
    }
    out
}

/// Like [`aligned`], but pads with spaces and wraps lines that are longer than `width`.
fn wrapped(lines: &[String], width: usize) -> String {
    let mut out = String::new();
    for block in lines.chunk_by(|one, next| one.contains('\t') == next.contains('\t')) {
        let column = wrap::column(block.iter().filter_map(|line| Some(line.split_once('\t')?.0)), width);
        out.extend(block.iter().map(|line| match line.split_once('\t') {
            Some((label, text)) => wrap::beside(label, text, column, width),
            None if line.chars().count() <= width => format!("{line}\n"),
            None => wrap::beside("", line, line.len() - line.trim_start().len(), width),
        }));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::ETCDCTL;
    use crate::commands::completion::COMMAND;

    #[test]
    fn the_help_names_the_program_that_runs_and_only_its_shells() {
        let help = usage(&Path::new("tailwater", &ETCDCTL).below(&COMMAND)).to_lowercase();
        assert!(help.contains("source <(tailwater completion bash)"), "{help}");
        assert!(!help.contains("etcdctl") && !help.contains("powershell"), "{help}");
    }
}
