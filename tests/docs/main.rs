//! Checks that the generated reference pages and the documented dependency rules match the code.
//!
//! `UPDATE_DOCS=1 cargo test -p timberline-tests --test docs` regenerates the pages.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod arrows;
mod errors;
mod links;

use std::path::Path;

/// Compares a page in `docs/` with the generated text, or rewrites it if `UPDATE_DOCS` is set.
fn check(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs")
        .join(name);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, generated).unwrap();
        return;
    }
    let committed = std::fs::read_to_string(&path).unwrap();
    let mut lines = generated.lines().zip(committed.lines());
    let differs = lines.find(|(now, then)| now != then);
    let (now, then) = differs.unwrap_or(("(its length)", "(its length)"));
    assert!(
        generated == committed,
        "docs/{name} is not what the code says; rewrite it with UPDATE_DOCS=1. First difference:\n  code {now}\n  page {then}"
    );
}

#[test]
fn errors_page_is_true() {
    check("reference/errors.md", &errors::page());
}

#[test]
fn kafka_page_shows_the_known_differences() {
    let page = include_str!("../../docs/reference/kafka-compatibility.md");
    let lines = include_str!("../kafka/compare/known-differences").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (_, reason) = line.split_once(" | ").unwrap();
        assert!(
            reason == "same" || page.contains(reason),
            "docs/reference/kafka-compatibility.md lacks: {reason}"
        );
    }
}
