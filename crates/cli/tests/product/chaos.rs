//! Short fault injection tests under load. `just chaos` runs the long versions.
//!
//! `CHAOS_BYTES` sets the file size (default 48 MiB), and `CHAOS_SEED` selects the faults.

use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use rustix::process::Signal;
use timberline_workload::{Cluster, ClusterOptions};

use crate::harness::{binary, finish_within, run, run_drill, signal, spawn, wait_for};

const MIB: u64 = 1 << 20;
const FILE_BYTES: u64 = 48 * MIB;
const CHUNK_BYTES: u64 = 64 << 10;
/// Limits the send rate so that the faults occur during the transfer.
const BYTES_PER_S: u64 = 6 * MIB;
/// Minimum number of faults during the transfer.
const FAULTS_MIN: u32 = 3;

fn from_environment(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap(),
        Err(_) => default,
    }
}

/// Makes a file of random bytes.
fn make_file(path: &Path, bytes: u64, rng: &mut SmallRng) {
    let mut file = BufWriter::new(File::create(path).unwrap());
    let mut piece = vec![0; 1 << 20];
    let mut left = bytes;
    while left > 0 {
        let len = left.min(piece.len() as u64) as usize;
        rng.fill_bytes(&mut piece[..len]);
        file.write_all(&piece[..len]).unwrap();
        left -= len as u64;
    }
    file.flush().unwrap();
}

/// Asserts that two files have identical contents.
#[track_caller]
fn assert_same(left: &Path, right: &Path) {
    let open = |path: &Path| BufReader::with_capacity(1 << 20, File::open(path).unwrap());
    let len = |path: &Path| path.metadata().unwrap().len();
    assert_eq!(
        len(left),
        len(right),
        "the file came back longer or shorter"
    );
    let (mut left, mut right) = (open(left), open(right));
    let (mut left_chunk, mut right_chunk) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    let mut at = 0;
    loop {
        let read = left.read(&mut left_chunk).unwrap();
        if read == 0 {
            return;
        }
        right.read_exact(&mut right_chunk[..read]).unwrap();
        assert!(
            left_chunk[..read] == right_chunk[..read],
            "the file came back altered behind byte {at}"
        );
        at += read;
    }
}

/// Three brokers in three racks under continuous faults.
struct ChaosCluster {
    cluster: Cluster,
    rng: SmallRng,
    /// The number of injected faults of each kind.
    faults: Vec<(&'static str, u32)>,
}

const FAULTS: [&str; 4] = ["kill", "pause", "drain", "stop"];

impl ChaosCluster {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = binary();
        command
            .args(args)
            .env("TIMBERLINE_BOOTSTRAP", self.cluster.bootstrap());
        command
    }

    #[track_caller]
    fn run(&self, args: &[&str]) {
        let ran = run(self.command(args), b"");
        assert_eq!(ran.code, 0, "{args:?}: {}{}", ran.out, ran.err);
    }

    fn leader(&self) -> Option<i32> {
        let ran = run(
            self.command(&["partition", "list", "files", "-o", "json"]),
            b"",
        );
        let listed = (ran.code == 0).then(|| ran.json())?;
        i32::try_from(listed[0]["leader"].as_i64()?).ok()
    }

    fn fault_count(&self) -> u32 {
        self.faults.iter().map(|(_, times)| times).sum()
    }

    /// Injects one temporary fault, usually into the leader.
    fn inject_fault(&mut self) {
        let anybody = self.rng.random_range(1..=3);
        let leader = self.rng.random_bool(0.8);
        let kind = self.rng.random_range(0..FAULTS.len());
        let lasts = Duration::from_millis(self.rng.random_range(100..1500));
        let victim = self.leader().filter(|_| leader).unwrap_or(anybody);
        let id = victim.to_string();
        eprintln!("{} broker {victim}, for {lasts:?}", FAULTS[kind]);
        self.faults[kind].1 += 1;
        match FAULTS[kind] {
            "kill" => {
                self.cluster.kill(victim).unwrap();
                std::thread::sleep(lasts);
                self.cluster.restart(victim).unwrap();
            }
            "pause" => {
                let pid = self.cluster.process(victim).unwrap().pid();
                signal(pid, Signal::STOP);
                std::thread::sleep(lasts);
                signal(pid, Signal::CONT);
            }
            "drain" => {
                self.run(&["broker", "drain", &id, "--wait", "--wait-timeout", "60s"]);
                std::thread::sleep(lasts);
                self.run(&["broker", "undrain", &id]);
            }
            _ => {
                let pid = self.cluster.process(victim).unwrap().pid();
                signal(pid, Signal::TERM);
                wait_for("the broker to stop", || self.cluster.check_alive().err());
                self.cluster.kill(victim).unwrap();
                std::thread::sleep(lasts);
                self.cluster.restart(victim).unwrap();
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_file_comes_back_byte_for_byte_whatever_happens_to_its_leaders() {
    let bytes = from_environment("CHAOS_BYTES", FILE_BYTES);
    let rng = SmallRng::seed_from_u64(from_environment("CHAOS_SEED", 1));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    make_file(&path, bytes, &mut rng.clone());
    let options = ClusterOptions::new(env!("CARGO_BIN_EXE_timberline"), dir.path(), 3);
    let mut victims = ChaosCluster {
        cluster: Cluster::start(&options).unwrap(),
        rng,
        faults: FAULTS.map(|kind| (kind, 0)).to_vec(),
    };
    let ready = || run(victims.command(&["cluster", "health"]), b"").code == 0;
    wait_for("a cluster", || ready().then_some(()));
    victims.run(&["topic", "create", "files", "--replication-factor", "3"]);

    let mut producer = spawn(victims.command(&["produce", "files", "--file", "-"]));
    let mut stdin = producer.stdin.take().unwrap();
    let mut source = File::open(&path).unwrap();
    let (enough, struck) = mpsc::channel::<()>();
    let feeder = std::thread::spawn(move || {
        let mut piece = vec![0; 1 << 18];
        let (begun, mut sent) = (Instant::now(), 0_u64);
        loop {
            let read = source.read(&mut piece).unwrap();
            if read == 0 {
                return;
            }
            sent += read as u64;
            if sent == bytes {
                // Hold back the last chunk until all faults have been injected.
                let _ = struck.recv();
            }
            stdin.write_all(&piece[..read]).unwrap();
            let due = begun + Duration::from_secs_f64(sent as f64 / BYTES_PER_S as f64);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    });
    while producer.try_wait().unwrap().is_none() && !feeder.is_finished() {
        let rest = victims.rng.random_range(200..1200);
        std::thread::sleep(Duration::from_millis(rest));
        victims.inject_fault();
        if victims.fault_count() == FAULTS_MIN {
            let _ = enough.send(());
        }
    }
    // Unblock the thread that writes the input, in case the producer exited early.
    drop(enough);
    feeder.join().unwrap();
    let produced = finish_within(producer, Duration::from_secs(150)).ok();
    assert_eq!(produced.out, format!("{}\n", bytes.div_ceil(CHUNK_BYTES)));
    eprintln!("{bytes} bytes, {:?}", victims.faults);
    let struck = victims.fault_count();
    assert!(struck >= FAULTS_MIN, "it met nothing: {:?}", victims.faults);

    let back = dir.path().join("back");
    let args = [
        "consume",
        "files",
        "--from",
        "beginning",
        "--until-end",
        "--raw",
    ];
    let consumer = victims
        .command(&args)
        .stdin(Stdio::null())
        .stdout(File::create(&back).unwrap())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    finish_within(consumer, Duration::from_secs(150)).ok();
    assert_same(&path, &back);
}

/// Runs a drill that must lose no records and returns its report.
#[track_caller]
fn drill(args: &[&str]) -> serde_json::Value {
    let ran = run_drill([&["drill"], args, &["-o", "json"]].concat());
    assert_eq!(ran.code, 0, "{args:?}: {}{}", ran.out, ran.err);
    let report = ran.json();
    for nothing in ["lost", "duplicated", "errors"] {
        assert_eq!(report[nothing], 0, "{args:?}: {report}");
    }
    assert!(report["acknowledged"].as_u64().unwrap() > 100, "{report}");
    report
}

#[test]
#[ignore = "slow"]
fn cluster_grows_and_shrinks_without_affecting_clients() {
    let report = drill(&["resize", "-n", "1", "-p", "12", "-r", "300"]);
    assert_eq!(report["times"], 1, "{report}");
}
