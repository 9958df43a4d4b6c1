//! A copy of the environment variables, which are not necessarily valid UTF-8.

use std::collections::BTreeMap;

use tailwater_config::etcd_name::Note;
use tailwater_config::etcd_name::dropped::Dropped;

/// The `ETCD_*` and `TAILWATER_*` variables of this process.
#[derive(Default)]
pub(super) struct Environment {
    /// Names and values, sorted by name.
    pub(super) variables: Vec<(String, String)>,
    /// Names of the variables whose values are not UTF-8.
    pub(super) unreadable: Vec<String>,
}

impl Environment {
    pub(super) fn read() -> Self {
        let mut environment = Self::default();
        for (name, value) in std::env::vars_os().collect::<BTreeMap<_, _>>() {
            let name = name.to_string_lossy().into_owned();
            if name.starts_with("ETCD_") || name.starts_with("TAILWATER_") {
                match value.into_string() {
                    Ok(value) => environment.variables.push((name, value)),
                    Err(_) => environment.unreadable.push(name),
                }
            }
        }
        environment
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.variables.iter().find(|(set, _)| set == name).map(|(_, value)| value.clone())
    }

    /// Returns a warning for each unreadable variable.
    pub(super) fn warnings(&self) -> impl Iterator<Item = Note> {
        self.unreadable.iter().flat_map(|name| {
            let guard = Dropped::variable(name, "\u{fffd}", &format!("the value of {name} is not UTF-8"));
            let warning = Note::Ignored { variable: name.clone(), why: "its value is not UTF-8".into() };
            std::iter::once(warning).chain(guard.map(Note::Dropped))
        })
    }
}
