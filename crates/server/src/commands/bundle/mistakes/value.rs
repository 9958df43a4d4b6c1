//! Finds values that systemd reads otherwise than a person does, often because a shell or YAML would.

use tailwater_config::misleading;

use crate::commands::bundle::env_file::{self, Quoting, Variable};

/// Says what is wrong with the value. `text` is the whole assignment as it is written.
pub(super) fn mistake(text: &str, variable: &Variable) -> Option<&'static str> {
    let written = text.split_once('=').unwrap_or_default().1;
    // Whoever escapes a character means it literally.
    let has_escape = [r"\$", r"\;", r"\'", "\\\""].iter().any(|escape| written.contains(escape));
    match variable.quoting {
        Quoting::Open => Some("has a quote that isn't closed on this line"),
        Quoting::Partial => {
            Some("goes on after its closing quote; put all of it in one pair, and a comment on a line of its own")
        }
        Quoting::Single => None,
        Quoting::Double => misleading::quoted(&variable.value).filter(|_| !has_escape),
        Quoting::None => of_backslashes(written)
            .or_else(|| of_words(written))
            .or_else(|| misleading::unquoted(&variable.value).filter(|_| !has_escape)),
    }
}

fn of_backslashes(written: &str) -> Option<&'static str> {
    let is_lost = |after: &str| after.starts_with(char::is_alphanumeric);
    if written.replace(r"\\", "").split('\\').skip(1).any(is_lost) {
        Some("has a backslash, which systemd drops; put the value in single quotes")
    } else if written.split('\n').skip(1).any(|line| env_file::is_comment(line) || is_setting(line.trim_start())) {
        Some("ends with a backslash, which joins the next line to it")
    } else {
        None
    }
}

fn of_words(written: &str) -> Option<&'static str> {
    if written.starts_with('=') {
        Some("begins with a second =")
    } else if written.starts_with([' ', '\t']) && env_file::is_comment(written) {
        Some("is the comment after the =; give the comment a line of its own")
    } else if written.split([' ', '\t']).any(is_setting) {
        Some("includes another setting; begin each setting on a line of its own")
    } else {
        None
    }
}

/// Tells `AWS_REGION=…` from a member in a list, such as `m2=…`.
fn is_setting(text: &str) -> bool {
    let is_variable = |name: &str| env_file::is_name(name) && name.contains('_') && name == name.to_ascii_uppercase();
    text.split_once('=').is_some_and(|(name, _)| is_variable(name.trim_end()))
}
