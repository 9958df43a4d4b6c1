//! Keeps a node from starting without a guard that its settings ask for.
//!
//! Some settings have no effect, as in etcd: misspelt ones, flags beside a configuration file, and others. Whoever finds
//! one makes a [`Dropped`] of it. [`check`] then compares it with the flags that the node has got in the end.

use std::io::{Error, ErrorKind};

use super::{Note, boolean, config_file, table};
use crate::flags::guards::{self, GUARDS};
use crate::flags::{self, Flags};

/// This flag guards nothing itself, but its file may.
const CONFIG_FILE: &str = "config-file";

/// A setting that asks for a guard, and that the node may not read.
#[derive(Debug, PartialEq, Eq)]
pub struct Dropped {
    flag: &'static str,
    value: String,
    /// Whether the flag must have this very value. Otherwise any value but the default will do.
    is_exact: bool,
    /// Where the setting is, why it has no effect, and what to do.
    advice: String,
}

impl Dropped {
    /// Returns `None` unless `name` is the name of a guard, or looks like one.
    pub(crate) fn new(name: &str, value: &str, advice: &str) -> Option<Self> {
        let ours = flags::names();
        let meant = guards::meant(name, ours.iter().map(String::as_str).chain(table::ROWS.iter().map(|row| row.name)))?;
        let flag = *GUARDS.iter().chain([&CONFIG_FILE]).find(|flag| **flag == meant)?;
        let dropped = Self { flag, value: value.to_owned(), is_exact: flag == name, advice: advice.to_owned() };
        (!value.is_empty()).then_some(dropped)
    }

    /// Returns the guard that an `ETCD_*` or `TAILWATER_*` variable asks for, if any.
    pub fn variable(variable: &str, value: &str, advice: &str) -> Option<Self> {
        Self::new(&super::any_flag_of(variable)?, value, advice)
    }

    /// Lets the node have another value for the flag.
    #[must_use]
    pub fn with_any_value(self) -> Self {
        Self { is_exact: false, ..self }
    }

    /// Checks that the node has this guard anyway.
    ///
    /// # Errors
    /// Fails with a message that says what to change.
    pub fn check(&self, flags: &Flags) -> Result<(), String> {
        let Self { flag, value, is_exact, advice } = self;
        if *flag == CONFIG_FILE {
            return self.check_file(flags);
        }
        let defaults = flags::serve_flags(&[])?;
        let (default, actual) = (defaults.given.guard(flag), flags.given.guard(flag));
        let holds = if *is_exact { is_same(actual, value) } else { !is_same(actual, default) };
        if holds || is_same(value, default) || boolean(value) == Some(false) && default.is_empty() {
            return Ok(());
        }
        Err(format!("a setting for --{flag} has no effect: {advice}"))
    }

    fn check_file(&self, flags: &Flags) -> Result<(), String> {
        let read = std::fs::read(&self.value).and_then(|file| tailwater_text::decode(&file).map_err(Error::other));
        let file = match read {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(format!("{} may have settings for TLS ({error}): {}", self.value, self.advice)),
        };
        let mut asked = config_file::guards(&file).into_iter();
        asked.try_for_each(|guard| Self { advice: self.advice.clone(), ..guard }.check(flags))
    }

    pub(super) fn is_file(&self) -> bool {
        self.flag == CONFIG_FILE
    }
}

/// Checks all dropped settings among the notes.
///
/// # Errors
/// Fails if the node lacks a guard that one of them asks for.
pub fn check(flags: &Flags, notes: &[Note]) -> Result<(), String> {
    notes.iter().try_for_each(|note| if let Note::Dropped(dropped) = note { dropped.check(flags) } else { Ok(()) })
}

/// Returns a note for each variable that looks like a guard, but sets no flag. `file` is the configuration file that
/// the node has read.
pub(super) fn unread_variables(environment: &[(String, String)], file: Option<&str>) -> impl Iterator<Item = Note> {
    let is_read = |variable: &str| {
        variable == variable.to_uppercase() && super::any_flag_of(variable).is_some_and(|name| super::is_ours(&name))
    };
    let unread = environment.iter().filter(move |(variable, value)| !is_read(variable) && Some(value.as_str()) != file);
    unread.filter_map(|(variable, value)| {
        let advice =
            format!("this program doesn't read {variable}. Set each flag by its own variable, and remove this one");
        Dropped::variable(variable, value, &advice).map(Note::Dropped)
    })
}

fn is_same(one: &str, other: &str) -> bool {
    one == other || boolean(one).is_some() && boolean(one) == boolean(other)
}

#[cfg(test)]
mod tests;
