//! `timberline server --ephemeral --brokers N`: runs brokers as child processes, and kills or
//! restarts them on commands from standard input.

use std::io::{self, BufRead, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde_json::json;
use timberline_broker::BrokerConfig;
use timberline_broker::config::{AccessMode, TlsUse};
use timberline_workload::{BrokerAddresses, Cluster, ClusterOptions};
use tokio::net::TcpSocket;
use tokio::sync::mpsc;

use timberline_broker::config::EPHEMERAL_LISTENERS as LISTENERS;

use super::ephemeral::{announce, describe, print_line};
use crate::failure::Failure;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const COMMAND_BYTES_MAX: u64 = 1024;

/// Whether the supervisor chooses a key's value for each broker.
pub(super) fn controls(key: &str) -> bool {
    ["broker.id", "cluster.seeds", "storage.data_dir"].contains(&key)
        || LISTENERS.contains(&key.trim_end_matches("_advertise"))
}

/// Runs `count` brokers with additional `flags`, in the data directory of `config`.
pub(super) async fn run(
    count: usize,
    mut flags: Vec<String>,
    config: BrokerConfig,
) -> Result<(), Failure> {
    if config.tls.http == TlsUse::Required {
        return Err(Failure::usage(
            "--brokers needs plaintext readiness probes; set tls.http=optional",
        ));
    }
    let failed = |error| Failure::failed(format!("starting the brokers: {error}"));
    let program = std::env::current_exe().map_err(failed)?;
    let mut reserved = Vec::new();
    let mut port = || reserve_port(&mut reserved).map_err(failed);
    let (mut addresses, mut apis) = (Vec::new(), Vec::new());
    for _ in 0..count {
        apis.push((port()?, port()?));
        addresses.push(BrokerAddresses {
            grpc: port()?,
            peer: port()?,
            http: port()?,
            kafka: Some(port()?),
        });
    }
    flags.push(format!("--supervisor={}", std::process::id()));
    let options = ClusterOptions {
        flags,
        ..ClusterOptions::new(&program, &config.storage.data_dir, count)
    };
    let mut specs = options.plan_at(&addresses);
    for (spec, (registry, rest)) in specs.iter_mut().zip(&apis) {
        spec.flags.extend([
            format!("--set=kafka.registry_listen={registry}"),
            format!("--set=kafka.rest_listen={rest}"),
        ]);
    }
    let mut cluster = Cluster::start_all(&program, specs)?;
    wait_ready(&mut cluster, &config).await?;
    let brokers: Vec<_> = (1..)
        .zip(&addresses)
        .zip(apis)
        .map(|((id, at), (registry, rest))| {
            describe(id, at.kafka, at.grpc, at.http, Some(registry), Some(rest))
        })
        .collect();
    announce(&brokers, &config)?;
    let mut commands = read_commands().map_err(failed)?;
    while let Some(command) = commands.recv().await {
        print_line(&match execute(&mut cluster, &command, &config).await {
            Ok(()) => json!({"ok": true}),
            Err(failure) => json!({"ok": false, "error": failure.cause()}),
        })?;
    }
    std::future::pending().await
}

/// Binds a port without listening. A broker can listen on it, but the kernel gives it to no other
/// process, even while that broker is down.
fn reserve_port(reserved: &mut Vec<TcpSocket>) -> io::Result<SocketAddr> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    socket.set_reuseaddr(true)?;
    let address = socket.local_addr();
    reserved.push(socket);
    address
}

fn read_commands() -> io::Result<mpsc::Receiver<String>> {
    let (sender, commands) = mpsc::channel(1);
    std::thread::Builder::new().spawn(move || -> io::Result<()> {
        let mut input = io::stdin().lock();
        loop {
            let mut line = Vec::new();
            (&mut input)
                .take(COMMAND_BYTES_MAX)
                .read_until(b'\n', &mut line)?;
            if !line.ends_with(b"\n") {
                input.skip_until(b'\n')?;
            }
            if line.is_empty()
                || sender
                    .blocking_send(String::from_utf8_lossy(&line).into_owned())
                    .is_err()
            {
                return Ok(());
            }
        }
    })?;
    Ok(commands)
}

async fn execute(
    cluster: &mut Cluster,
    command: &str,
    config: &BrokerConfig,
) -> Result<(), Failure> {
    let (action, id) = command.trim().split_once(' ').unwrap_or_default();
    match (action, id.trim().parse()) {
        ("kill", Ok(id)) => Ok(cluster.kill(id)?),
        ("restart", Ok(id)) => {
            if cluster.process(id).is_ok() {
                cluster.kill(id)?;
            }
            cluster.restart(id)?;
            wait_ready(cluster, config).await
        }
        _ => Err(Failure::usage("expected `kill ID` or `restart ID`")),
    }
}

/// Waits for the running brokers, unless they are too few to become ready.
async fn wait_ready(cluster: &mut Cluster, config: &BrokerConfig) -> Result<(), Failure> {
    let running: Vec<_> = cluster
        .running()
        .map(|(spec, _)| (spec.id, spec.addresses.http.to_string()))
        .collect();
    if running.len() * 2 <= cluster.specs().count() {
        return Ok(());
    }
    let deadline = Instant::now() + READY_TIMEOUT;
    for (id, address) in running {
        loop {
            let probe = timberline_tls::http::get(&address, "/readyz", None, None, 4096);
            let cause = match tokio::time::timeout_at(deadline.into(), probe).await {
                Ok(Ok((status, _))) if status.is_success() => break,
                Ok(Ok((_, body))) => String::from_utf8_lossy(&body).into_owned(),
                _ => "it does not respond".to_owned(),
            };
            cluster.check_alive()?;
            if Instant::now() >= deadline {
                return Err(Failure::timed_out(format!(
                    "broker {id} is not ready: {cause}"
                )));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    // Checking that each broker knows all others would need credentials on a secured cluster.
    if config.tls.grpc != TlsUse::Required && config.access.mode != AccessMode::Enforce {
        cluster.wait_ready(READY_TIMEOUT).await?;
    }
    Ok(())
}
