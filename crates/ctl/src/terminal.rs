//! Reads user input, and makes text safe to display in a terminal.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::process::Command;

use crate::failure::Failure;

/// The width of help text when output goes to a file or a pipe.
const PLAIN_WIDTH: usize = 100;
/// The width to assume if the terminal doesn't report one.
const USUAL_WIDTH: usize = 80;
const WIDTH_MIN: usize = 40;

/// Returns the number of columns available for help text.
#[must_use]
pub fn help_width() -> usize {
    if !io::stdout().is_terminal() {
        return PLAIN_WIDTH;
    }
    let columns = || {
        let terminal = io::stdout().as_fd().try_clone_to_owned().ok()?;
        let size = Command::new("stty").arg("size").stdin(terminal).output().ok()?.stdout;
        String::from_utf8_lossy(&size).split_whitespace().nth(1)?.parse().ok()
    };
    columns().filter(|columns| *columns > 0).unwrap_or(USUAL_WIDTH).max(WIDTH_MIN)
}

/// Prompts for a password without echoing it.
///
/// # Errors
/// Fails if standard input can't be read.
pub(crate) fn ask_password(prompt: &str) -> Result<String, Failure> {
    let mut out = io::stdout().lock();
    out.write_all(prompt.as_bytes())?;
    out.flush()?;
    // stty fails without a terminal, but in that case there is no echo to turn off.
    let echo = |argument: &str| Command::new("stty").arg(argument).stderr(std::process::Stdio::null()).status().ok();
    echo("-echo");
    let line = read_line();
    echo("echo");
    out.write_all(b"\n")?;
    let (line, _) = line?;
    Ok(String::from_utf8_lossy(&line).trim().to_owned())
}

/// Prompts for a new password, then asks the user to confirm it.
///
/// # Errors
/// Fails if the password is empty, or the confirmation doesn't match.
pub(crate) fn ask_new_password(user: &str) -> Result<String, Failure> {
    let password = ask_password(&format!("Password of {user}: "))?;
    if password.is_empty() {
        return Err(Failure::arguments("empty password"));
    }
    if ask_password(&format!("Type password of {user} again for confirmation: "))? != password {
        return Err(Failure::arguments("given passwords are different"));
    }
    Ok(password)
}

/// Reads a line from standard input. Returns the line without its trailing newline, and whether there was one.
///
/// # Errors
/// Fails if standard input can't be read.
pub(crate) fn read_line() -> io::Result<(Vec<u8>, bool)> {
    // Read byte by byte, so that the following lines are left for the next call.
    let mut line = Vec::new();
    let mut byte = [0];
    let mut input = io::stdin().lock();
    while input.read(&mut byte)? == 1 {
        if byte == *b"\n" {
            return Ok((line, true));
        }
        line.push(byte[0]);
    }
    Ok((line, false))
}
