//! Tells the flags that were given from those that have their default.

use std::collections::{BTreeMap, BTreeSet};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, Error, FromArgMatches};

use super::guards::GUARDS;

/// The names of the flags that were given. Variables and configuration files count, because they are turned into flags
/// before parsing. This adds no flag to the command.
#[derive(Clone, Debug, Default)]
pub struct Given {
    names: BTreeSet<String>,
    /// The text of each of the [`GUARDS`] that was given or has a default.
    guards: BTreeMap<&'static str, String>,
}

impl Given {
    /// Whether the flag with this name was given.
    pub fn has(&self, flag: &str) -> bool {
        self.names.contains(flag)
    }

    /// Returns the value of one of the [`GUARDS`].
    pub(crate) fn guard(&self, flag: &str) -> &str {
        self.guards.get(flag).map_or("", String::as_str)
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let given = matches.ids().filter(|id| matches.value_source(id.as_str()) == Some(ValueSource::CommandLine));
        let names = given.map(|id| id.as_str().replace('_', "-")).collect();
        let with_text = |flag: &&'static str| {
            let values = matches.get_raw(&flag.replace('-', "_"))?;
            Some((*flag, Vec::from_iter(values.map(|value| value.to_string_lossy())).join(",")))
        };
        Ok(Self { names, guards: GUARDS.iter().filter_map(with_text).collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        let Self { names, guards } = Self::from_arg_matches(matches)?;
        self.names.extend(names);
        self.guards.extend(guards);
        Ok(())
    }
}

impl Args for Given {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
