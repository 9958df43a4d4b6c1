//! `--write-out=table`: an ASCII table with borders.

use tailwater_text::table::bordered;

use super::Answer;
use super::rows::{self};

/// Formats a response as a table. Returns `None` if it has no table form.
pub(super) fn text(answer: &Answer) -> Option<String> {
    let (titles, rows) = match answer {
        Answer::Members(answer) => rows::members(answer),
        Answer::Health(endpoints) => rows::health(endpoints),
        Answer::Status(endpoints) => rows::status(endpoints),
        Answer::Hashes(endpoints) => rows::hashes(endpoints),
        _ => return None,
    };
    Some(bordered(&titles, &rows))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Health;

    #[test]
    fn health_is_a_table_as_in_etcdctl() {
        let health = Health { endpoint: "a:1".into(), is_healthy: true, took: "1ms".into(), error: String::new() };
        let expected = "\
            +----------+--------+------+-------+\n\
            | ENDPOINT | HEALTH | TOOK | ERROR |\n\
            +----------+--------+------+-------+\n\
            |      a:1 |   true |  1ms |       |\n\
            +----------+--------+------+-------+\n";
        assert_eq!(text(&Answer::Health(vec![health])).as_deref(), Some(expected));
    }
}
