//! Suggests corrections for misspelled names.

/// Minimum input length for a suggestion. Shorter input is too ambiguous.
const WORD_MIN: usize = 3;

/// Returns the name that was probably meant: the closest by edit distance or, failing that, the only one that contains
/// every word in `typed`. For example, `quota-bytes` matches `quota-backend-bytes`.
#[must_use]
pub fn nearest<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if typed.len() < WORD_MIN {
        return None;
    }
    let known: Vec<&str> = known.collect();
    // A swap of adjacent characters counts as one change.
    let measured = known.iter().map(|name| (strsim::osa_distance(typed, name), *name));
    if let Some((changes, name)) = measured.min_by_key(|(changes, _)| *changes)
        && changes <= 1 + typed.len() / 5
    {
        return Some(name);
    }
    let has_all = |name: &&&str| typed.split('-').all(|part| name.split('-').any(|word| word.starts_with(part)));
    let mut having = known.iter().filter(has_all);
    having.next().filter(|_| having.next().is_none()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_is_found() {
        let known = ["data-dir", "name", "listen-client-urls", "listen-peer-urls", "quota-backend-bytes", "status"];
        for (typed, meant) in [
            ("data-dri", Some("data-dir")),
            ("datadir", Some("data-dir")),
            ("data", Some("data-dir")),
            ("listen-client-url", Some("listen-client-urls")),
            ("quota-bytes", Some("quota-backend-bytes")),
            ("stat", Some("status")),
            ("listen", None),
            ("nope", None),
            ("", None),
            ("d", None),
        ] {
            assert_eq!(nearest(typed, known.into_iter()), meant, "{typed}");
        }
    }
}
