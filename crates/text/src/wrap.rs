//! Line wrapping for help text.

use textwrap::core::Word;
use textwrap::wrap_algorithms::wrap_first_fit;

/// Wraps `text` into lines of at most `width` characters. The first line begins with `label`. The text starts at
/// `column`, on the next line if the label is too long. Words joined by a no-break space stay on one line.
pub fn beside(label: &str, text: &str, column: usize, width: usize) -> String {
    let room = width.saturating_sub(column);
    let words: Vec<_> = text.split_ascii_whitespace().flat_map(|word| pieces(word, room)).collect();
    if words.is_empty() {
        return label.replace('\u{a0}', " ") + "\n";
    }
    let is_below = !label.is_empty() && label.chars().count() + 2 > column;
    let (mut wrapped, mut margin) = if is_below { (format!("{label}\n"), "") } else { (String::new(), label) };
    for line in wrap_first_fit(&words, &[room as f64]) {
        let line: String = line.iter().flat_map(|word| [word.word, word.whitespace]).collect();
        wrapped += &format!("{:column$}{}\n", std::mem::take(&mut margin), line.trim_end_matches(' '));
    }
    wrapped.replace('\u{a0}', " ")
}

/// Splits a list that is too long to fit on one line after its commas. Any other word stays whole.
fn pieces(word: &str, room: usize) -> impl Iterator<Item = Word<'_>> {
    let is_too_long = word.chars().count() > room;
    let mut rest = word.len();
    word.split_inclusive(move |c| c == ',' && is_too_long).map(move |piece| {
        rest -= piece.len();
        Word { word: piece, whitespace: if rest == 0 { " " } else { "" }, penalty: "", width: piece.chars().count() }
    })
}

/// Returns the column at which the text beside these labels starts, leaving at least three fifths of `width` for the
/// text.
pub fn column<'a>(labels: impl Iterator<Item = &'a str>, width: usize) -> usize {
    let column_max = width * 2 / 5;
    let ends = labels.map(|label| label.chars().count() + 2);
    ends.filter(|end| *end <= column_max).max().unwrap_or(column_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stands_beside_its_label_or_below_a_long_one() {
        assert_eq!(beside("-a", "one two three", 4, 11), "-a  one two\n    three\n");
        assert_eq!(beside("--all", "one two\u{a0}é", 4, 11), "--all\n    one\n    two é\n");
        assert_eq!(beside("", "unbreakable x", 0, 4), "unbreakable\nx\n");
        assert_eq!(beside("", "a b,c,d,e", 0, 6), "a b,c,\nd,e\n");
        assert_eq!((beside("--all", "", 4, 11), beside("", "", 4, 11)), ("--all\n".into(), "\n".into()));
        assert_eq!(column(["-a", "--much-too-long"].into_iter(), 20), 4);
    }
}
