//! Asks for confirmation before a command does something that is hard to undo.
//!
//! A script has no terminal, so nobody can answer. It goes on, unless the command has given a warning.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _, stderr, stdin};

use anyhow::{bail, ensure};

/// Whether the command is running interactively.
pub(super) fn is_terminal() -> bool {
    stdin().is_terminal()
}

/// Writes to the terminal if the command has one, even if its output goes elsewhere.
pub(super) fn show(text: &str) -> io::Result<()> {
    let text = tailwater_text::without_controls(text, &['\n']);
    match File::options().write(true).open("/dev/tty") {
        Ok(mut terminal) if is_terminal() && !stderr().is_terminal() => write!(terminal, "{text}"),
        _ => write!(stderr(), "{text}"),
    }
}

/// Fails unless the command may go on. After a warning, `safe_way` says what to do about it.
///
/// Connections keep answering pings while the prompt is waiting.
pub(super) async fn confirm(question: &'static str, safe_way: Option<&str>) -> anyhow::Result<()> {
    if is_terminal() {
        ensure!(tokio::task::spawn_blocking(|| ask(question)).await??, "cancelled; nothing was changed");
    } else if let Some(safe_way) = safe_way {
        bail!("nothing was changed, because of the warning. {safe_way}, or add --yes to go on anyway");
    }
    Ok(())
}

fn ask(question: &str) -> io::Result<bool> {
    show(&format!("{question} [y/N] "))?;
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
