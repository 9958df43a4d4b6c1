//! Handles `ETCD_*` variables that match no flag of `tailwater serve`. Variables of renamed flags are translated, and
//! the others produce a warning. They prevent startup only if the node would [lack a guard](super::dropped).

use super::table::{self, Kind, Meaning};
use super::{Note, OTHER_VARIABLES, dropped, flag_of, gates, is_ours};

/// Translates the variables into flags, and also returns notes to log. After each variable, `check` validates the flags
/// collected so far. If the check fails, that variable is ignored.
pub fn translate(
    environment: &[(String, String)],
    check: impl Fn(&[String]) -> Result<(), String>,
) -> (Vec<String>, Vec<Note>) {
    let mut line = Vec::new();
    let mut notes = Vec::new();
    for (variable, text) in environment {
        let Some(name) = flag_of(variable) else { continue };
        if text.is_empty() || is_ours(&name) || OTHER_VARIABLES.contains(&variable.as_str()) {
            continue;
        }
        let before = (line.len(), notes.len());
        let outcome = flags_for(&name, text, &mut notes).and_then(|flags| {
            line.extend(flags);
            check(&line)
        });
        if let Err(why) = outcome {
            line.truncate(before.0);
            notes.truncate(before.1);
            notes.push(Note::Ignored { variable: variable.clone(), why });
        }
    }
    notes.extend(dropped::unread_variables(environment, None));
    (line, notes)
}

/// Returns our equivalent of the etcd flag `name`, or the reason there is none.
fn flags_for(name: &str, text: &str, notes: &mut Vec<Note>) -> Result<Vec<String>, String> {
    let row = table::find(name).ok_or("there is no such flag")?;
    match row.meaning {
        _ if row.kind == Kind::Gates => gates(text, notes).map_err(|refused| refused.error),
        Meaning::As(to) => {
            notes.push(Note::Renamed { flag: name.to_owned(), to });
            Ok(vec![format!("--{to}={text}")])
        }
        Meaning::Ours => Err("this variable is only read when the program is invoked as `etcd`".into()),
        Meaning::Nothing(why) | Meaning::Refused(_, why) => Err(why.into()),
    }
}
