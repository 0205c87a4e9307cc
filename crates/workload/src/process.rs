//! Runs a broker as a child process.

use std::fs::{File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use timberline_client::{Client, ClientOptions, ClientTls};

use crate::error::{Error, Result};
use crate::identity::{ProcessIdentity, ProcessState};
use crate::ports::BrokerAddresses;

/// Interval between readiness and exit checks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Exit code of a broker that was removed from its cluster.
pub const REMOVED_EXIT_CODE: u8 = 5;

/// A broker's launch specification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerSpec {
    /// The broker ID, starting at 1.
    pub id: i32,
    /// The broker's rack (failure domain).
    pub rack: Option<String>,
    /// Peer addresses of the initial brokers, identical on all brokers; empty for a single broker.
    pub seeds: Vec<SocketAddr>,
    /// The broker's listen addresses.
    pub addresses: BrokerAddresses,
    /// The advertised peer address; defaults to the listen address.
    pub peer_advertise: Option<SocketAddr>,
    /// The broker's data directory.
    pub data_dir: PathBuf,
    /// The file to which output is appended.
    pub log: PathBuf,
    /// Additional flags for `timberline server`.
    pub flags: Vec<String>,
    /// Directory containing `ca.pem`, `admin.pem` and `admin.key`, for secured brokers.
    pub certificates: Option<PathBuf>,
}

impl BrokerSpec {
    /// A single broker on free ports.
    ///
    /// # Errors
    /// Fails if there are not enough free ports.
    pub fn single(data_dir: PathBuf, log: PathBuf) -> Result<BrokerSpec> {
        Ok(BrokerSpec {
            id: 1,
            rack: None,
            seeds: Vec::new(),
            addresses: BrokerAddresses::free()?,
            peer_advertise: None,
            data_dir,
            log,
            flags: Vec::new(),
            certificates: None,
        })
    }

    /// The command-line arguments.
    pub fn arguments(&self) -> Vec<String> {
        let addresses = &self.addresses;
        let mut arguments = vec![
            "server".to_owned(),
            "--data-dir".to_owned(),
            self.data_dir.display().to_string(),
            "--broker-id".to_owned(),
            self.id.to_string(),
            "--grpc-listen".to_owned(),
            addresses.grpc.to_string(),
            "--http-listen".to_owned(),
            addresses.http.to_string(),
            "--peer-listen".to_owned(),
            addresses.peer.to_string(),
            "--peer-advertise".to_owned(),
            self.peer_advertise.unwrap_or(addresses.peer).to_string(),
        ];
        if let Some(kafka) = addresses.kafka {
            arguments.extend(["--kafka-listen".to_owned(), kafka.to_string()]);
        }
        if let Some(rack) = &self.rack {
            arguments.extend(["--rack".to_owned(), rack.clone()]);
        }
        if !self.seeds.is_empty() {
            let seeds: Vec<_> = self.seeds.iter().map(SocketAddr::to_string).collect();
            arguments.extend(["--seeds".to_owned(), seeds.join(",")]);
        }
        arguments.extend(self.flags.iter().cloned());
        arguments
    }

    /// Starts the broker so that a terminal's Ctrl-C reaches only the parent process.
    ///
    /// # Errors
    /// [`Error::Io`] if the binary or log file cannot be opened.
    pub fn start(&self, program: &Path) -> Result<BrokerProcess> {
        self.start_with(program, &[])
    }

    /// Like [`start`](Self::start), with additional environment variables.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub fn start_with(
        &self,
        program: &Path,
        variables: &[(String, String)],
    ) -> Result<BrokerProcess> {
        let output = open_log(&self.log)?;
        let errors = output
            .try_clone()
            .map_err(Error::io(format!("opening {}", self.log.display())))?;
        let mut command = Command::new(program);
        // Do not pass the user's client settings to brokers.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("TIMBERLINE_") {
                command.env_remove(name);
            }
        }
        let mut child = command
            .args(self.arguments())
            .envs(variables.iter().cloned())
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .process_group(0)
            .spawn()
            .map_err(Error::io(format!("starting {}", program.display())))?;
        match ProcessIdentity::of(child.id()) {
            Ok(identity) => Ok(BrokerProcess {
                child: Some(child),
                identity,
                log: self.log.clone(),
                addresses: self.addresses,
                certificates: self.certificates.clone(),
            }),
            Err(error) => {
                // Kill the child if its process identity cannot be read.
                let _ = child.kill();
                let _ = child.wait();
                Err(error)
            }
        }
    }
}

/// A running broker that is killed on drop.
#[derive(Debug)]
pub struct BrokerProcess {
    /// The child process, or `None` once detached.
    child: Option<Child>,
    identity: ProcessIdentity,
    log: PathBuf,
    addresses: BrokerAddresses,
    certificates: Option<PathBuf>,
}

impl BrokerProcess {
    /// The broker's process ID.
    pub fn pid(&self) -> u32 {
        self.identity.pid
    }

    /// The broker's process identity.
    pub fn identity(&self) -> &ProcessIdentity {
        &self.identity
    }

    /// The current process state.
    pub fn state(&self) -> ProcessState {
        self.identity.state()
    }

    async fn probe(&self) -> Result<Client> {
        let options = probe_options(self.addresses.grpc, self.certificates.as_deref())?;
        Ok(Client::connect(options).await?)
    }

    /// Waits until the broker responds to clients and returns the time spent waiting.
    ///
    /// # Errors
    /// [`Error::Process`] if the broker exits or does not respond in time.
    pub async fn wait_ready(&mut self, timeout: Duration) -> Result<Duration> {
        let begun = Instant::now();
        loop {
            let failure = match self.probe().await {
                Ok(_) => return Ok(begun.elapsed()),
                Err(error) => error.to_string(),
            };
            self.check_alive()?;
            if begun.elapsed() > timeout {
                return Err(self.failed(format!("the broker is not responding: {failure}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Blocks until `/readyz` succeeds. The HTTP listener must not use TLS.
    ///
    /// # Errors
    /// [`Error::Process`] if the broker exits or is not ready in time.
    pub fn block_until_ready(&mut self, timeout: Duration) -> Result<()> {
        let begun = Instant::now();
        while !is_ready(self.addresses.http).unwrap_or(false) {
            self.check_alive()?;
            if begun.elapsed() > timeout {
                return Err(self.failed("the broker did not become ready".to_owned()));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    /// # Errors
    /// [`Error::Process`] if the broker has exited.
    pub fn check_alive(&mut self) -> Result<()> {
        let ended = match &mut self.child {
            Some(child) => child.try_wait().ok().flatten(),
            None => None,
        };
        match ended {
            Some(status) => Err(self.failed(format!("the broker exited unexpectedly ({status})"))),
            None => Ok(()),
        }
    }

    /// Whether the broker exited because it was removed from its cluster.
    pub fn was_removed(&mut self) -> bool {
        let child = self.child.as_mut();
        let ended = child.and_then(|child| child.try_wait().ok().flatten());
        ended.is_some_and(|status| status.code() == Some(REMOVED_EXIT_CODE.into()))
    }

    /// Kills the broker with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn kill(&mut self) -> Result<()> {
        let io = || Error::io("killing a broker");
        if let Some(child) = &mut self.child {
            child.kill().map_err(io())?;
            child.wait().map_err(io())?;
        }
        Ok(())
    }

    /// Stops the broker with SIGTERM and returns the time it took to exit.
    ///
    /// # Errors
    /// [`Error::Process`] if the broker exits with an error, or times out and is killed.
    pub async fn terminate(&mut self, timeout: Duration) -> Result<Duration> {
        let begun = Instant::now();
        self.identity.terminate()?;
        loop {
            let ended = match &mut self.child {
                Some(child) => child
                    .try_wait()
                    .map_err(Error::io("waiting for a broker"))?,
                None => return Ok(begun.elapsed()),
            };
            match ended {
                Some(status) if status.success() => return Ok(begun.elapsed()),
                Some(status) => {
                    return Err(self.failed(format!("the broker did not stop cleanly ({status})")));
                }
                None if begun.elapsed() > timeout => {
                    self.kill()?;
                    return Err(self.failed(format!(
                        "the broker did not stop within {timeout:?} of SIGTERM and was killed"
                    )));
                }
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Pauses the broker with SIGSTOP.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn pause(&self) -> Result<()> {
        self.identity.pause()
    }

    /// Resumes the broker after [`pause`](Self::pause).
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn resume(&self) -> Result<()> {
        self.identity.resume()
    }

    /// Detaches the broker so that it keeps running after this handle is dropped.
    pub fn detach(mut self) -> ProcessIdentity {
        self.child = None;
        self.identity.clone()
    }

    pub fn failed(&self, message: String) -> Error {
        Error::process(message, &self.log)
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Uses its own thread, because the caller may be blocking a runtime.
fn is_ready(http: SocketAddr) -> std::io::Result<bool> {
    let probe = std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(async {
            let address = http.to_string();
            let response = timberline_tls::http::get(&address, "/readyz", None, None, 0);
            let (status, _) = tokio::time::timeout(Duration::from_secs(1), response).await??;
            Ok(status.is_success())
        })
    });
    probe.join().unwrap_or(Ok(false))
}

/// Client options for a readiness check.
pub(crate) fn probe_options(
    grpc: SocketAddr,
    certificates: Option<&Path>,
) -> Result<ClientOptions> {
    let options = ClientOptions::default()
        .bootstrap([grpc.to_string()])
        .connect_timeout(Duration::from_secs(1))
        .request_timeout(Duration::from_secs(2));
    let tls = certificates.map(administrator).transpose()?;
    Ok(options.tls(tls))
}

/// Loads the administrator's TLS configuration from a certificate directory.
///
/// # Errors
/// [`Error::Invalid`]: the certificates are unusable.
pub fn administrator(certificates: &Path) -> Result<ClientTls> {
    let file = |name: &str| certificates.join(name);
    let (certificate, key) = (file("admin.pem"), file("admin.key"));
    let tls = ClientTls::new(Some(&file("ca.pem")), Some((&certificate, &key)));
    tls.map_err(|error| Error::Invalid(error.to_string()))
}

pub fn open_log(path: &Path) -> Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map_err(Error::io(format!("opening {}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> BrokerSpec {
        BrokerSpec {
            id: 2,
            rack: Some("b".to_owned()),
            seeds: Vec::new(),
            // The default Kafka port may be in use on the test host.
            addresses: BrokerAddresses {
                kafka: Some(([127, 0, 0, 1], 9093).into()),
                ..BrokerAddresses::from_base(7071, 1).unwrap()
            },
            peer_advertise: None,
            data_dir: "d/data".into(),
            log: "d/log".into(),
            flags: vec!["--set".to_owned(), "a.b=c".to_owned()],
            certificates: None,
        }
    }

    #[test]
    fn broker_without_seeds_bootstraps_its_own_cluster() {
        let line = spec().arguments().join(" ");
        assert_eq!(
            line,
            "server --data-dir d/data --broker-id 2 --grpc-listen 127.0.0.1:7081 --http-listen 127.0.0.1:7083 --peer-listen 127.0.0.1:7082 --peer-advertise 127.0.0.1:7082 --kafka-listen 127.0.0.1:9093 --rack b --set a.b=c"
        );
    }

    #[test]
    fn seeds_are_peer_addresses() {
        let at = |at| BrokerAddresses::from_base(7071, at).unwrap().peer;
        let seeds = vec![at(0), at(1), at(2)];
        let line = BrokerSpec { seeds, ..spec() }.arguments().join(" ");
        assert!(
            line.contains("--seeds 127.0.0.1:7072,127.0.0.1:7082,127.0.0.1:7092 --set"),
            "{line}"
        );
    }
}
