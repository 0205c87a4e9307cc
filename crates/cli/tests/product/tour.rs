//! Runs the commands in `docs/tour.md` and compares their output with the documented output.
//!
//! Process IDs, times, durations, leaders, sizes and cross-partition order are ignored. The test
//! substitutes its own ports and directory, and skips the commands of `kcat` if it is not installed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use timberline_test_support::base_port;

use crate::harness::{binary, run};

/// A command from the tour and its expected output.
#[derive(Debug, Default)]
struct Step {
    command: String,
    expected: String,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut inside = false;
    for line in page.lines() {
        if line.starts_with("```") {
            inside = line == "```console";
        } else if inside {
            match (line.strip_prefix("$ "), steps.last_mut()) {
                (Some(command), _) => steps.push(Step {
                    command: command.to_owned(),
                    expected: String::new(),
                }),
                (None, Some(step)) => step.expected += &format!("{line}\n"),
                (None, None) => panic!("output without a command: {line}"),
            }
        }
    }
    steps
}

/// Removes the parts of a line that vary between runs.
fn normalize(line: &str) -> String {
    let mut words: Vec<&str> = line.split_whitespace().collect();
    // A broker row in `dev status`; the asterisk marks the controller.
    let is_row = words.contains(&"running");
    if is_row {
        words.retain(|&word| word != "*");
    }
    let is_loose = is_row || matches!(words.first(), Some(&("controller" | "checked")));
    let varies = |at: usize| {
        let word = words[at];
        let is_number = word.parse::<f64>().is_ok();
        let unit = words
            .get(at + 1)
            .map(|next| next.trim_end_matches([',', ';']));
        let is_counted = unit == Some("ms");
        let is_process = at > 0 && words[at - 1] == "process";
        is_time(word)
            || is_duration(word)
            || (at > 0 && words[0] == "directory")
            || (is_number && at > 0 && (is_loose || is_counted || is_process))
    };
    let constant = (0..words.len()).map(|at| if varies(at) { "…" } else { words[at] });
    constant.collect::<Vec<_>>().join(" ")
}

/// Whether `word` is a timestamp such as 2026-11-27T00:15:28.975Z.
fn is_time(word: &str) -> bool {
    let shape = |letter: char| if letter.is_ascii_digit() { '0' } else { letter };
    word.chars()
        .map(shape)
        .eq("0000-00-00T00:00:00.000Z".chars())
}

/// Whether `word` is a duration such as 8ms or 1m3s.
fn is_duration(word: &str) -> bool {
    let is_span = |letter: char| letter.is_ascii_digit() || "hms".contains(letter);
    word.starts_with(|first: char| first.is_ascii_digit())
        && word.ends_with(['h', 'm', 's'])
        && word.chars().all(is_span)
}

fn normalize_output(command: &str, text: &str) -> Vec<String> {
    let mut lines: Vec<String> = text.trim_end().lines().map(normalize).collect();
    if command.contains("consume") {
        // Use a stable sort so that the order within each partition is still checked.
        let partition = |line: &String| line.split('/').next().map(str::to_owned);
        lines.sort_by_key(partition);
    }
    lines
}

struct Tour {
    home: PathBuf,
    base: u16,
    /// Variables set by `export` commands.
    exported: BTreeMap<String, String>,
    _dir: TempDir,
}

impl Tour {
    fn new() -> Tour {
        let dir = TempDir::new().unwrap();
        Tour {
            home: dir.path().canonicalize().unwrap(),
            base: base_port(),
            exported: BTreeMap::new(),
            _dir: dir,
        }
    }

    /// Substitutes this run's ports and directory into the tour's text.
    fn substitute(&self, page: &str) -> String {
        let mut page = page.replace("/home/you", self.home.to_str().unwrap());
        for at in (0..3).flat_map(|broker| [0, 1, 2, 4, 5].map(|port| 10 * broker + port)) {
            let (documented, real) = (7071 + at, self.base + at);
            page = page.replace(
                &format!("127.0.0.1:{documented}"),
                &format!("127.0.0.1:{real}"),
            );
        }
        for broker in 0..3 {
            let (documented, real) = (9092 + broker, self.base + 10 * broker + 3);
            page = page.replace(
                &format!("127.0.0.1:{documented}"),
                &format!("127.0.0.1:{real}"),
            );
        }
        page
    }

    fn shell(&self, command: &str) -> Command {
        let program = Path::new(env!("CARGO_BIN_EXE_timberline"));
        let path = std::env::var("PATH").unwrap();
        let mut shell = Command::new("sh");
        // Capture standard output and standard error in the order written.
        shell.arg("-c").arg(format!("exec 2>&1\n{command}"));
        shell.current_dir(&self.home);
        for (name, _) in binary().get_envs() {
            shell.env_remove(name);
        }
        shell
            .env(
                "PATH",
                format!("{}:{path}", program.parent().unwrap().display()),
            )
            .env("XDG_STATE_HOME", self.home.join("state"))
            .env("XDG_CONFIG_HOME", &self.home)
            .envs(&self.exported);
        shell
    }

    fn run_step(&mut self, step: &Step) {
        if let Some(variable) = step.command.strip_prefix("export ") {
            let (name, value) = variable.split_once('=').unwrap();
            self.exported.insert(name.to_owned(), value.to_owned());
            return;
        }
        let mut command = step.command.clone();
        if command.starts_with("timberline dev up") {
            command += &format!(" --base-port {}", self.base);
        }
        let mut ran = run(self.shell(&command), b"");
        // Newly created partitions may still be electing leaders.
        let deadline = Instant::now() + Duration::from_secs(60);
        while command.starts_with("timberline dev status")
            && normalize_output(&command, &ran.out) != normalize_output(&command, &step.expected)
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(100));
            ran = run(self.shell(&command), b"");
        }
        assert_eq!(
            normalize_output(&command, &ran.out),
            normalize_output(&command, &step.expected),
            "`{}` prints (left) something else than docs/tour.md shows (right):\n{}",
            step.command,
            ran.out
        );
    }
}

impl Drop for Tour {
    fn drop(&mut self) {
        let _ = self.shell("timberline dev down").output();
    }
}

#[test]
fn the_tour_is_true() {
    let page = include_str!("../../../../docs/tour.md");
    let mut tour = Tour::new();
    let steps = steps(&tour.substitute(page));
    // The tour must at least cover up, topic, produce, group, lag, kill and down.
    assert!(steps.len() > 10, "{steps:?}");
    let has_kcat = Command::new("kcat").arg("-V").output().is_ok();
    for step in &steps {
        match has_kcat || !step.command.contains("kcat ") {
            true => tour.run_step(step),
            false => eprintln!("SKIPPED: kcat is not installed: {}", step.command),
        }
    }
}

#[test]
fn only_variable_output_is_ignored() {
    let same = [
        ("killed broker 1, process 12", "killed broker 1, process 7"),
        (
            "hello 0 1 3 2 8ms 2026-11-27T00:15:28.975Z -",
            "hello 0 1 3 2 1m3s 2027-01-01T01:01:01.001Z -",
        ),
        ("1 * a running 12 1 3 0 x", "1 a running 7 2 3 1 x"),
        (
            "3 brokers are up after 355 ms; logs",
            "3 brokers are up after 7 ms; logs",
        ),
    ];
    for (first, other) in same {
        assert_eq!(normalize(first), normalize(other));
    }
    let different = [
        ("killed broker 1, process 12", "killed broker 2, process 12"),
        ("hello 0 1 3 2 8ms -", "hello 0 1 3 3 8ms -"),
        ("0/0 bob signed up", "0/1 bob signed up"),
    ];
    for (first, other) in different {
        assert_ne!(normalize(first), normalize(other));
    }
    let documented = normalize_output("timberline consume t", "1/0 a\n0/0 b\n1/1 c\n");
    assert_eq!(
        documented,
        normalize_output("timberline consume t", "0/0 b\n1/0 a\n1/1 c\n")
    );
    assert_ne!(
        documented,
        normalize_output("timberline consume t", "0/0 b\n1/1 c\n1/0 a\n")
    );
}
