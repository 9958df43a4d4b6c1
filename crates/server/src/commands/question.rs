//! Asks the user before a command does something that is hard to take back. Scripts are never asked.

use std::io::{self, IsTerminal as _, Write as _, stderr, stdin};

/// Whether there is a user to ask.
pub(super) fn is_terminal() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

/// Returns whether the answer is yes. Connections keep answering pings while the user reads.
pub(super) async fn confirm(question: &'static str) -> io::Result<bool> {
    let ask = move || {
        write!(stderr(), "{question} [y/N] ")?;
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
    };
    tokio::task::spawn_blocking(ask).await?
}
