//! Links in pages, and the pages and headings that messages and configuration files name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use regex::Regex;

use super::{read, root};

const SIDEBAR: &str = "docs/SUMMARY.md";
/// What released programs and charts refer to.
const RELEASED: &[&str] = &[
    "docs/operating/backup.md",
    "docs/operating/running.md#which-source-a-fanout-follows",
    "docs/operating/runbook.md#a-certificate-is-near-its-end",
    "docs/operating/runbook.md#a-disk-came-back-or-was-lost",
    "docs/operating/runbook.md#an-entry-that-cant-be-applied",
];

fn files(path: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(_) if ["target", "node_modules", ".git"].iter().any(|name| path.ends_with(name)) => Vec::new(),
        Ok(entries) => entries.flat_map(|entry| files(&entry.expect("an entry").path(), extensions)).collect(),
        Err(_) if extensions.iter().any(|it| path.extension() == Some(it.as_ref())) => vec![path.to_owned()],
        Err(_) => Vec::new(),
    }
}

/// A page without its code blocks.
fn prose(page: &Path) -> String {
    read(page).split("```").step_by(2).collect()
}

fn anchor(heading: &str) -> String {
    heading.trim().to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

/// Returns the file that a link in `page` leads to, if that file and its heading exist.
fn follow(page: &Path, link: &str) -> Option<PathBuf> {
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) }.canonicalize().ok()?;
    // A renamed heading keeps its old anchor as HTML.
    let old = format!("<a id=\"{heading}\"></a>");
    let is_it = |line: &str| line == old || line.starts_with('#') && anchor(line.trim_start_matches('#')) == heading;
    (heading.is_empty() || prose(&target).lines().any(is_it)).then_some(target)
}

#[test]
fn every_link_leads_somewhere_and_every_page_is_in_an_index() {
    let pattern = Regex::new(r"\]\(([^)\s]+)\)").expect("a pattern");
    let (mut broken, mut listed) = (Vec::new(), BTreeSet::new());
    for page in files(&root(), &["md"]) {
        for link in pattern.captures_iter(&prose(&page)).filter(|link| !link[1].contains("://")) {
            match follow(&page, &link[1]) {
                Some(target) => listed.extend(page.ends_with("README.md").then_some(target)),
                None => broken.push(format!("{}: {}", page.display(), &link[1])),
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    let unlisted = pages_except(&listed);
    assert!(unlisted.is_empty(), "no README.md links to {unlisted:#?}");
}

#[test]
fn every_page_is_in_the_sidebar() {
    let summary = root().join(SIDEBAR);
    let text = read(&summary);
    let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let unlisted = pages_except(&links.filter_map(|link| follow(&summary, link)).collect());
    assert!(unlisted.is_empty(), "{SIDEBAR} lacks {unlisted:#?}");
}

/// Returns the pages of the manual that aren't `listed`, although they should be.
fn pages_except(listed: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let mut pages = files(&root().join("docs").canonicalize().expect("docs/"), &["md"]);
    pages.retain(|page| !listed.contains(page) && !page.ends_with(SIDEBAR));
    pages
}

#[test]
fn the_pages_and_headings_that_messages_name_exist() {
    let pattern = Regex::new(r#"(?:\\"([^"]+)\\" in[\s\\]+)?\b(docs/[\w/-]+\.md)"#).expect("a pattern");
    let mut named: Vec<String> = RELEASED.iter().map(ToString::to_string).collect();
    for file in files(&root(), &["rs", "html", "proto", "yaml", "sh", "py"]) {
        let text = Some(read(file)).filter(|text| text.contains("docs/")).unwrap_or_default();
        for found in pattern.captures_iter(&text) {
            named.push(format!("{}#{}", &found[2], anchor(found.get(1).map_or("", |heading| heading.as_str()))));
        }
    }
    assert!(named.iter().any(|link| link.ends_with("#kept-data")), "the pattern finds no headings");
    named.retain(|link| follow(&root().join("README.md"), link).is_none());
    assert!(named.is_empty(), "{named:#?}");
}
