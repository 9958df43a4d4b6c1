//! Finds the lines of a bundle's settings that wouldn't do what they seem to, as far as that is possible without the
//! node's files.

mod value;

use anyhow::{Context as _, anyhow, bail, ensure};
use tailwater_config::etcd_name::Note;
use tailwater_config::etcd_name::dropped::Dropped;
use tailwater_config::flags;
use tailwater_text::spelling;

use super::data::DATA;
use super::env_file::{self, Variable};
use super::node::{Node, Role};
use super::settings::{DATA_DIR, ETCD, OURS, STATE, Settings};
use crate::command_line::{Command, Parsed, check_variables};

/// What `tailwater-fanout.service` passes as `--roles`.
const FANOUT_ROLES: &str = "fanout,gateway";

/// Fails at the first mistake, and names its line.
pub(super) fn check(settings: &Settings, node: &Node) -> anyhow::Result<()> {
    let known: Vec<String> = flags::names().iter().map(|flag| format!("{OURS}{}", suffix_of(flag))).collect();
    let mut defaults = Settings::new(node);
    defaults.set_founds(true);
    for entry in settings.entries().iter().filter(|entry| !env_file::is_comment(&entry.text)) {
        // The line may hold a password or a key, so no message repeats it.
        let line = entry.line;
        let Some(variable) = &entry.variable else { bail!("line {line} must be NAME=VALUE, or begin with #") };
        if let Some(reason) = value::mistake(&entry.text, variable) {
            bail!("line {line}: the value {reason}");
        }
        check_name(&variable.name, &known).with_context(|| format!("line {line}"))?;
    }
    let notes = check_values(settings)?;
    for (line, variable) in settings.assignments() {
        // A later line may override what `bundle create` has written.
        if defaults.get(&variable.name) != Some(&variable.value) {
            let checked = check_effect(variable, settings, node.role, &notes);
            checked.with_context(|| format!("line {line}: {} has no effect", variable.name))?;
        }
    }
    // Without this variable, the member would found a cluster, whatever the bundle's age.
    if node.role == Role::Member && !matches!(settings.get(STATE), Some("new" | "existing")) {
        let place = settings.last(STATE).map(|(line, _)| format!("line {line}: ")).unwrap_or_default();
        bail!("{place}{STATE} must be set to existing, or to new if the cluster has never served");
    }
    Ok(())
}

/// Fails if an edit of the bundle asks for a guard that is missing in the settings that the node has kept.
pub(super) fn check_kept(settings: &Settings, node: &Node, kept: &Settings, file: &str) -> anyhow::Result<()> {
    // If the node can't read its settings, it doesn't start either.
    let Ok(Parsed { command: Command::Serve(flags), .. }) = check_variables(kept.variables()) else { return Ok(()) };
    let defaults = Settings::new(node);
    for (name, value) in settings.variables().into_iter().filter(|(name, value)| defaults.get(name) != Some(value)) {
        let advice = format!(
            "a node that has served takes only the certificates of a bundle. Add {name} to {file}, and restart the unit"
        );
        // The operator may have changed the value on the machine since.
        if let Some(guard) = Dropped::variable(name, value, &advice) {
            guard.with_any_value().check(&flags).map_err(anyhow::Error::msg)?;
        }
    }
    Ok(())
}

/// Returns what follows `TAILWATER_` or `ETCD_` in a flag's variable.
fn suffix_of(flag: &str) -> String {
    flag.to_uppercase().replace('-', "_")
}

/// Passes other programs' variables, such as `AWS_REGION`, unless they look like a setting.
fn check_name(name: &str, known: &[String]) -> anyhow::Result<()> {
    if name.starts_with(ETCD) || known.iter().any(|known| known == name) {
        return Ok(());
    }
    let upper = name.to_ascii_uppercase();
    let prefixed = format!("{OURS}{}", upper.strip_prefix(ETCD).unwrap_or(&upper));
    let mut candidates = known.iter().map(String::as_str);
    match candidates.clone().find(|known| *known == prefixed).or_else(|| spelling::nearest(&upper, &mut candidates)) {
        Some(meant) => bail!("{name} is no setting; is it {meant}?"),
        None if upper.starts_with(OURS) || upper.starts_with(ETCD) => bail!("{name} is no setting"),
        None => Ok(()),
    }
}

/// Parses the variables as `tailwater serve` does, and returns what it would log about them.
fn check_values(settings: &Settings) -> anyhow::Result<Vec<Note>> {
    check_variables(settings.variables()).map(|parsed| parsed.notes).map_err(|reason| {
        let is_cause = |it: &Variable| check_variables([(&*it.name, &*it.value)]).is_err_and(|own| own == reason);
        match settings.assignments().find(|(_, variable)| is_cause(variable)) {
            Some((line, _)) => anyhow!("line {line}: {reason}"),
            None => anyhow!(reason),
        }
    })
}

/// Fails if the node ignores the variable, or if another line or the unit overrides it.
fn check_effect(variable: &Variable, settings: &Settings, role: Role, notes: &[Note]) -> anyhow::Result<()> {
    let Variable { name, value, .. } = variable;
    let mut rivals = vec![name.clone()];
    if let Some(suffix) = name.strip_prefix(ETCD).filter(|_| !value.is_empty()) {
        rivals.push(format!("{OURS}{suffix}"));
        for note in notes {
            match note {
                Note::Ignored { variable, why } if variable == name => bail!("{why}; correct or remove it"),
                Note::Renamed { flag, to } if suffix_of(flag) == suffix => {
                    rivals.extend([OURS, ETCD].map(|prefix| format!("{prefix}{}", suffix_of(to))));
                }
                _ => {}
            }
        }
    }
    for (line, rival) in rivals.iter().filter_map(|rival| settings.last(rival)) {
        // An empty variable counts as unset.
        let is_unset = rival.value.is_empty() && rival.name != *name;
        ensure!(rival.value == *value || is_unset, "{} in line {line} overrides it; keep only one of them", rival.name);
    }
    match (role, name.strip_prefix(OURS).or(name.strip_prefix(ETCD))) {
        (Role::Member, Some("DATA_DIR")) => {
            ensure!(
                settings.get(DATA_DIR).is_some() || ["", DATA[0]].contains(&value.as_str()),
                "the unit overrides it; use {DATA_DIR}"
            );
        }
        (Role::Fanout, Some("ROLES")) => ensure!(value == FANOUT_ROLES, "the unit sets the roles {FANOUT_ROLES}"),
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests;
