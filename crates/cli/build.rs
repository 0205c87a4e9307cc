//! Passes the source's commit to the compiler as `SOURCE_COMMIT`, which is empty if it is unknown.
//!
//! An environment variable of that name takes precedence, for builds without the repository.
//!
//! A build script in a lower crate would recompile most of the workspace after every commit.
#![allow(clippy::print_stdout, reason = "Cargo reads the standard output")]

use std::path::Path;
use std::process::Command;

const ROOT: &str = "../..";
const VARIABLE: &str = "SOURCE_COMMIT";

fn git(args: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    command.args(["--no-optional-locks", "-C", ROOT]).args(args);
    let output = command.output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn watch(path: &Path) {
    // Cargo would treat a missing file as changed at every build.
    if path.exists() {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

fn commit_of_checkout() -> Option<String> {
    let root = Path::new(ROOT);
    // An unpacked archive may lie inside another repository.
    if !root.join(".git").exists() {
        return None;
    }
    for file in ["HEAD", "logs/HEAD"] {
        watch(&root.join(git(&["rev-parse", "--git-path", file])?));
    }
    for member in root.join("crates").read_dir().ok()?.flatten() {
        watch(&member.path().join("src"));
    }
    let commit = git(&["rev-parse", "--short=8", "HEAD"])?;
    let changes = git(&["status", "--porcelain", "--", "crates/*/src/*"])?;
    Some(match changes.is_empty() {
        true => commit,
        false => format!("{commit}.dirty"),
    })
}

fn main() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let given = std::env::var(VARIABLE).ok().filter(|text| !text.is_empty());
    let commit = given.or_else(commit_of_checkout).unwrap_or_default();
    let is_valid = |at: char| at.is_ascii_alphanumeric() || at == '.' || at == '-';
    match commit.chars().all(is_valid) {
        true => println!("cargo::rustc-env={VARIABLE}={commit}"),
        false => println!("cargo::error={VARIABLE} may contain only letters, digits, '.' and '-'"),
    }
}
