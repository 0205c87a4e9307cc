//! Mirrors the permanent topics to a single-broker cluster throughout the soak test.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use timberline_client::{Client, Position};
use timberline_workload::ProcessIdentity;
use timberline_workload::drill::{CATCH_UP_TIMEOUT, START_TIMEOUT};
use timberline_workload::observer::POLL_INTERVAL;
use timberline_workload::open_log;
use timberline_workload::{Cluster, ClusterOptions};
use timberline_workload::{Error, Result, tail_of};

use super::{PARTITIONS, PERMANENT_TOPIC, SINGLE_BATCH_TOPIC, SoakOptions};
use crate::usage::memory_bytes;

/// A `timberline mirror` process and its target cluster. Both are killed on drop.
pub(super) struct Mirror {
    _target: Cluster,
    copies: Client,
    process: Child,
    identity: ProcessIdentity,
    log: PathBuf,
}

impl Drop for Mirror {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Mirror {
    /// Starts mirroring, authenticated with the administrator's certificate.
    pub(super) async fn start(options: &SoakOptions, from: &Cluster) -> Result<Mirror> {
        let dir = options.cluster.dir.join("mirror");
        let program = &options.cluster.program;
        let mut target = Cluster::start(&ClusterOptions::new(program, dir.clone(), 1))?;
        target.wait_ready(START_TIMEOUT).await?;
        let kafka = from.specs().filter_map(|spec| spec.addresses.kafka);
        let kafka: Vec<_> = kafka.map(|address| address.to_string()).collect();
        let certificate = |name: &str| options.certificates.join(name);
        let log = dir.join("log");
        let output = open_log(&log)?;
        let errors = output.try_clone();
        let errors = errors.map_err(Error::io(format!("opening {}", log.display())))?;
        let process = Command::new(program)
            .args([
                "mirror",
                "--topic",
                PERMANENT_TOPIC,
                "--topic",
                SINGLE_BATCH_TOPIC,
                "--from",
            ])
            .arg(kafka.join(","))
            .arg("--from-tls-ca")
            .arg(certificate("ca.pem"))
            .arg("--from-tls-certificate")
            .arg(certificate("admin.pem"))
            .arg("--from-tls-key")
            .arg(certificate("admin.key"))
            .args(["--bootstrap", &target.bootstrap()])
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .spawn()
            .map_err(Error::io("starting a mirror"))?;
        Ok(Mirror {
            identity: ProcessIdentity::of(process.id())?,
            copies: Client::connect(target.client_options()).await?,
            _target: target,
            process,
            log,
        })
    }

    /// Returns the mirror's memory usage once it has caught up.
    pub(super) async fn memory_bytes(&mut self, client: &Client) -> Result<u64> {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        while ends(&self.copies).await.ok() != Some(ends(client).await?) {
            let ended = self.process.try_wait();
            let ended = ended.map_err(Error::io("checking the mirror process"))?;
            if ended.is_some() || Instant::now() > until {
                let tail = tail_of(&self.log);
                let state = ended.map_or("still running".to_owned(), |status| status.to_string());
                let message =
                    format!("the mirror stopped copying ({state}); its last output was:\n{tail}");
                return Err(Error::Invalid(message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        memory_bytes(self.identity.pid)
    }

    /// Pauses the mirror so that its requests do not distort measurements.
    pub(super) fn pause(&self) -> Result<()> {
        self.identity.pause()
    }

    pub(super) fn resume(&self) -> Result<()> {
        self.identity.resume()
    }
}

/// Returns the end offsets of the mirrored topics.
async fn ends(client: &Client) -> Result<Vec<i64>> {
    let mut ends = Vec::new();
    for (topic, partitions) in [(PERMANENT_TOPIC, PARTITIONS), (SINGLE_BATCH_TOPIC, 1)] {
        let requested: Vec<_> = (0..partitions)
            .map(|partition| (partition, Position::Latest))
            .collect();
        let found = client.admin().list_offsets(topic, &requested).await?;
        ends.extend(found.into_iter().map(|entry| entry.offset));
    }
    Ok(ends)
}
