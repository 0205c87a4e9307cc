//! Checks the links in the manual, and the pages that messages and comments name.

use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The project's files that have one of these extensions.
fn files(extensions: &[&str]) -> Vec<PathBuf> {
    let top = [
        "README.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "benches",
        "config",
        "crates",
        "deploy",
        "docs",
        "proto",
        "tests",
    ];
    let (mut pending, mut found) = (top.map(|name| root().join(name)).to_vec(), Vec::new());
    while let Some(path) = pending.pop() {
        if path.is_dir() && !path.ends_with("target") && !path.ends_with("node_modules") {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if extensions
            .iter()
            .any(|wanted| path.extension() == Some(wanted.as_ref()))
        {
            found.push(path);
        }
    }
    found
}

/// A page without its code blocks.
fn prose(page: &Path) -> String {
    let text = read_to_string(page).unwrap();
    text.split("```").step_by(2).collect()
}

/// The anchors of a page's headings, as GitHub forms them.
fn anchors(page: &Path) -> BTreeSet<String> {
    let anchor = |line: &str| {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let is_kept = |at: &char| at.is_alphanumeric() || "-_ ".contains(*at);
        String::from_iter(title.chars().filter(is_kept)).replace(' ', "-")
    };
    let text = prose(page);
    text.lines()
        .filter(|line| line.starts_with('#'))
        .map(anchor)
        .collect()
}

/// The file and the anchor of each relative link in a page.
fn links(page: &Path) -> Vec<(PathBuf, String)> {
    let text = prose(page);
    let targets = text.split("](").skip(1);
    let targets = targets.filter_map(|rest| Some(rest.split_once(')')?.0));
    let relative = targets.filter(|target| !target.contains("://"));
    let resolve = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        match file {
            "" => (page.to_owned(), anchor.to_owned()),
            file => (page.with_file_name(file), anchor.to_owned()),
        }
    };
    relative.map(resolve).collect()
}

#[test]
fn every_link_has_a_target() {
    let mut broken = Vec::new();
    for page in files(&["md"]) {
        for (file, anchor) in links(&page) {
            if !file.exists() || !anchor.is_empty() && !anchors(&file).contains(&anchor) {
                broken.push(format!("{}: {}#{anchor}", page.display(), file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_page_is_within_two_links_of_the_readme() {
    let linked = |page: &PathBuf| {
        let files = links(page).into_iter().map(|(file, _)| file);
        let pages = files.filter(|file| file.extension() == Some("md".as_ref()));
        Vec::from_iter(pages.filter_map(|page| page.canonicalize().ok()))
    };
    let near = linked(&root().join("README.md"));
    let reached = BTreeSet::from_iter(near.iter().flat_map(linked).chain(near.clone()));
    let mut pages = files(&["md"]);
    pages.retain(|page| {
        page.starts_with(root().join("docs")) && !reached.contains(&page.canonicalize().unwrap())
    });
    assert!(pages.is_empty(), "{pages:#?}");
}

#[test]
fn the_pages_that_the_source_names_exist() {
    let mut missing = Vec::new();
    for file in files(&["rs", "proto", "toml", "yml", "yaml", "tpl", "py"]) {
        let text = read_to_string(&file).unwrap();
        for rest in text.split("docs/").skip(1) {
            let is_path = |at: &char| at.is_ascii_alphanumeric() || "/-".contains(*at);
            let name = String::from_iter(rest.chars().take_while(is_path));
            let page = root().join(format!("docs/{name}.md"));
            if rest[name.len()..].starts_with(".md") && !page.exists() {
                missing.push(format!("{}: {name}.md", file.display()));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}
