//! Parses lists in flags and files.

/// Splits a comma-separated list of names, URLs or paths, and trims the spaces around each item.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim)
}

/// Returns the [`items`] that aren't empty.
pub fn non_empty(text: &str) -> Vec<String> {
    items(text).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Splits a list whose items may contain spaces, such as keys. Only the spaces after a comma are dropped.
pub fn exact_items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').enumerate().map(|(place, item)| if place == 0 { item } else { item.trim_start() })
}

/// Returns the lines of a file with comments removed. A comment begins with a `#` at the start of a line or after white
/// space. Lines may end with LF, CRLF or CR.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r')).map(without_comment)
}

fn without_comment(line: &str) -> &str {
    let mut heads = line.match_indices('#').map(|(at, _)| &line[..at]);
    heads.find(|head| head.is_empty() || head.ends_with(char::is_whitespace)).unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_after_commas_are_forgiven() {
        assert_eq!(items(" a ,\tb,,").collect::<Vec<_>>(), ["a", "b", "", ""]);
        assert_eq!(non_empty("a, b c, "), ["a", "b c"]);
        assert_eq!(exact_items(" a ,  b c ").collect::<Vec<_>>(), [" a ", "b c "]);
    }

    #[test]
    fn a_comment_begins_a_line_or_follows_a_space() {
        let text = "#a\r\nb#c\t# d\r\n\r\ne #f\rg,#h";
        assert_eq!(lines(text).collect::<Vec<_>>(), ["", "b#c\t", "", "e ", "g,#h"]);
    }
}
