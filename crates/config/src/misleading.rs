//! Finds values in a file of settings that don't mean what they look like, often because of habits from a shell.
//!
//! Each reason completes "the value …". It has no part of the value, which may be a password. Single quotes say that
//! a value is meant literally, so nothing here applies to such a value.

/// Checks a value that stood in double quotes.
#[must_use]
pub fn quoted(value: &str) -> Option<&'static str> {
    if value.contains(is_invisible) {
        Some("has an invisible character, such as a tab, a line break or a no-break space; type it again")
    } else if value.starts_with(['“', '”', '„', '‘', '’', '«', '`']) {
        Some("begins with a curly quote or a backtick, which becomes part of it; use straight quotes")
    } else if has_variable(value) || value.starts_with("~/") {
        Some("has a $, ~ or %H, which nothing expands; write it out, or put it in single quotes if it is meant so")
    } else {
        None
    }
}

/// Checks a value that stood without quotes.
#[must_use]
pub fn unquoted(value: &str) -> Option<&'static str> {
    let is_comment = |word: &str| word.starts_with(['#', ';']) || word.starts_with("//");
    let has_brackets = value.starts_with('[') && value.ends_with(']') && !value.contains("::");
    if value.split([' ', '\t']).skip(1).any(is_comment) {
        Some("includes the comment after it; give the comment a line of its own, or put the value in quotes")
    } else if value.ends_with(['"', '\'', ';']) {
        Some("includes the quote or semicolon at its end; remove that, or put the value in quotes")
    } else if has_brackets || value.split(',').any(|item| item.trim_start().contains(" /")) {
        Some("looks like a list; separate its items only by commas, or put it in quotes if it is one item")
    } else {
        quoted(value)
    }
}

fn is_invisible(character: char) -> bool {
    character.is_control()
        || character.is_whitespace() && character != ' '
        || matches!(character, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}

/// A password may well have a `$` or `%` in the middle of a word.
fn has_variable(value: &str) -> bool {
    value.match_indices(['$', '%']).any(|(at, sign)| {
        let (before, after) = (&value[..at], &value[at + 1..]);
        let begins_word = !before.ends_with(|last: char| last.is_alphanumeric() || last == '$');
        match sign {
            "$" => after.starts_with(['{', '(']) || begins_word && after.starts_with(char::is_alphabetic),
            _ => begins_word && after.starts_with('H'),
        }
    })
}
