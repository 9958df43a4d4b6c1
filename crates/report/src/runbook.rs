//! The runbook that is built into the program, and how messages refer to its sections.
//!
//! A message ends with the text of [`see`]. Messages travel between nodes as plain text, so `/ui` finds the section
//! again with `split_reference`.

mod html;

use std::sync::LazyLock;

pub(crate) use self::html::render;

const MARKDOWN: &str = include_str!("../../../docs/operating/runbook.md");

/// How a reference ends. Errors that keep a node from starting name the file.
const ENDINGS: [&str; 2] = ["\" in the runbook", "\" in docs/operating/runbook.md"];

/// The directory in which the Debian package has the whole manual.
pub(crate) const MANUAL_DIRECTORY: &str = "/usr/share/doc/tailwater/manual";

/// Refers to a heading of the runbook.
pub fn see(section: &str) -> String {
    format!("See \"{section}{}", ENDINGS[0])
}

/// Splits a message into its own text and the section to which it refers at its end.
///
/// Returns `None` if there is no reference, or if this release's runbook lacks the section.
pub(crate) fn split_reference(message: &str) -> Option<(&str, &str)> {
    let rest = ENDINGS.iter().find_map(|ending| message.trim_end_matches('.').strip_suffix(ending))?;
    let (text, section) = rest.rsplit_once("See \"")?;
    has_section(section).then_some((text.trim_end(), section))
}

fn has_section(section: &str) -> bool {
    static HEADINGS: LazyLock<Vec<&str>> = LazyLock::new(|| {
        let headings = MARKDOWN.lines().filter(|line| line.starts_with("##"));
        headings.map(|line| line.trim_start_matches('#').trim()).collect()
    });
    HEADINGS.contains(&section)
}

/// Returns the ID of a heading, as GitHub and mdBook form it.
pub(crate) fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_found_in_both_forms() {
        assert_eq!(split_reference(&format!("wait. {}", see("No leader"))), Some(("wait.", "No leader")));
        assert_eq!(split_reference("See \"Kept data\" in docs/operating/runbook.md."), Some(("", "Kept data")));
    }

    #[test]
    fn other_text_is_no_reference() {
        for message in ["no leader", &see("A section of a later release"), &format!("{}, or not", see("No leader"))] {
            assert_eq!(split_reference(message), None, "{message}");
        }
    }

    #[test]
    fn an_anchor_drops_punctuation() {
        assert_eq!(anchor("TLS files can't be reloaded"), "tls-files-cant-be-reloaded");
        assert_eq!(anchor("Archives, audit logs"), "archives-audit-logs");
    }
}
