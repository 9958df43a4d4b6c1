//! Checks that a reader can take in each crate: it is small, and its modules can be read from the bottom up.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::{LAYERS, root, rust_files};

/// The crates in which no circle may join two top-level modules.
const ORDERED: &[&str] = &["service", "gateway", "node"];

/// A crate with more lines than this, not counting its tests, has more than one job.
const CRATE_LINES_MAX: usize = 14_000;
/// These are collections of workloads and worlds, of which a reader needs one at a time.
const COLLECTIONS: &[&str] = &["bench", "sim"];

/// Each top-level module, and the others that it names.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// Returns each file below `source` that isn't only for tests, by its path from there, and without its test modules.
fn product(source: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    rust_files(source, &mut files);
    let read = |file: &PathBuf| {
        let inside = file.strip_prefix(source).expect("it was found there");
        let is_test = inside.iter().any(|part| part == "tests" || part == "tests.rs");
        (!is_test).then(|| (inside.to_owned(), without_tests(&fs::read_to_string(file).expect("a source file"))))
    };
    files.iter().filter_map(read).collect()
}

/// Removes the inline `#[cfg(test)]` modules. rustfmt ends each with a brace in the first column.
fn without_tests(text: &str) -> String {
    let (mut kept, mut lines) = (String::new(), text.lines().peekable());
    let opens_module = |line: &&str| line.ends_with('{') && line.split(' ').take(2).any(|word| word == "mod");
    while let Some(line) = lines.next() {
        if line == "#[cfg(test)]" && lines.peek().is_some_and(opens_module) {
            lines.find(|line| *line == "}");
        } else {
            kept.extend([line, "\n"]);
        }
    }
    kept
}

fn is_part_of_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the first name of a path, or of each path in `{a::b, c::{d, e}}`.
fn first_names(paths: &str) -> Vec<&str> {
    fn first(path: &str) -> &str {
        path.trim_start().split(|c| !is_part_of_name(c)).next().unwrap_or_default()
    }
    if !paths.starts_with('{') {
        return vec![first(paths)];
    }
    let (mut names, mut depth) = (Vec::new(), 0);
    for (at, c) in paths.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (0, _) => break,
            (1, '{' | ',') => names.push(first(&paths[at + 1..])),
            _ => {}
        }
    }
    names
}

/// Finds what the top-level modules name through the root of their crate, also by a re-export in `lib.rs`.
fn uses(files: &[(PathBuf, String)]) -> Uses {
    let (mut uses, mut homes) = (Uses::new(), BTreeMap::new());
    for (file, text) in files {
        let code: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
        if file == Path::new("lib.rs") {
            for statement in code.split("use ").skip(1).filter_map(|rest| rest.split(';').next()) {
                let mut names =
                    statement.split(|c| !is_part_of_name(c)).filter(|name| !["", "self", "crate"].contains(name));
                let module = names.next().unwrap_or_default();
                homes.extend(names.map(|name| (name.to_owned(), module.to_owned())));
            }
            continue;
        }
        let module = file.with_extension("").iter().next().expect("a name").to_string_lossy().into_owned();
        let to_root = ["crate::".to_owned(), "super::".repeat(file.iter().count())];
        let paths = to_root.iter().flat_map(|start| code.match_indices(start).map(|(at, it)| &code[at + it.len()..]));
        uses.entry(module).or_default().extend(paths.flat_map(first_names).map(str::to_owned));
    }
    let module_of = |name: &String| {
        [Some(name), homes.get(name)].into_iter().flatten().find(|module| uses.contains_key(*module)).cloned()
    };
    let others = |own, names: &BTreeSet<_>| names.iter().filter_map(module_of).filter(|it| it != own).collect();
    uses.iter().map(|(module, names)| (module.clone(), others(module, names))).collect()
}

/// Returns the modules along one circle, if there is any.
fn circle(mut uses: Uses) -> Option<Vec<String>> {
    // A module that uses none of the remaining ones is on no circle.
    while let Some(bottom) = uses.keys().find(|module| !uses[*module].iter().any(|it| uses.contains_key(it))).cloned() {
        uses.remove(&bottom);
    }
    let mut way = vec![uses.keys().next()?];
    loop {
        let next = uses[*way.last()?].iter().find(|it| uses.contains_key(*it))?;
        if let Some(start) = way.iter().position(|module| *module == next) {
            return Some(way[start..].iter().copied().cloned().collect());
        }
        way.push(next);
    }
}

#[test]
fn no_circle_joins_two_top_level_modules() {
    for name in ORDERED {
        let uses = uses(&product(&root().join("crates").join(name).join("src")));
        assert!(uses.values().any(|used| !used.is_empty()), "no module of {name} was found to use another");
        assert_eq!(circle(uses), None, "each of these modules of {name} uses the next, and the last uses the first");
    }
}

#[test]
fn a_circle_is_found_however_its_paths_are_written() {
    let circle_with = |file: &str, text: &str| {
        let base = [("lib.rs", "pub use self::top::{Top};"), ("top.rs", "use crate::low;"), ("low.rs", "")];
        let files = base.into_iter().chain([(file, text)]).map(|(file, text)| (file.into(), without_tests(text)));
        circle(uses(&Vec::from_iter(files)))
    };
    for text in ["use crate::top;", "use crate::{low::{a, b},\n top::c};", "super::super::top::f()", "crate::Top"] {
        assert_eq!(circle_with("low/part.rs", text), Some(vec!["low".into(), "top".into()]), "{text}");
    }
    for text in ["use super::top;", "use crate::low::{top};", "// crate::top", "#[cfg(test)]\nmod t {\ncrate::top\n}"] {
        assert_eq!(circle_with("low/part.rs", text), None, "{text}");
    }
}

#[test]
fn no_crate_is_too_long() {
    let count = |name: &'static str| {
        let files = product(&root().join("crates").join(name).join("src"));
        (name, files.iter().map(|(_, text)| text.lines().count()).sum::<usize>())
    };
    let names = LAYERS.iter().map(|(name, _)| *name).filter(|name| !COLLECTIONS.contains(name));
    let too_long: Vec<_> = names.map(count).filter(|(_, lines)| *lines > CRATE_LINES_MAX).collect();
    assert!(too_long.is_empty(), "{too_long:?} have over {CRATE_LINES_MAX} lines; move a job into a crate of its own");
}
