//! TCP relays that simulate network partitions between brokers.
//!
//! Each broker advertises a relay in this process. A blocked direction silently holds its data,
//! like packet loss with retransmission. A connection's source broker is identified through
//! `/proc`.
//!
//! Alternatively, relays can use bandwidth-limited links ([`crate::link`]).

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::error::{Error, Result};
use crate::link::Links;

/// Buffer size per direction, in bytes.
const BUFFER_BYTES: usize = 64 << 10;
/// Socket buffer size. The default of several megabytes would be unrealistic.
const SOCKET_BUFFER_BYTES: u32 = 64 << 10;
/// The listen backlog.
const BACKLOG: u32 = 128;
/// Maximum attempts to find the process that owns a connection. The process may have only just
/// started.
const LOOKUPS_MAX: u32 = 50;
/// Interval between attempts to find a connection's process.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Whether each broker's outbound and inbound traffic is blocked.
type Cuts = BTreeMap<i32, (bool, bool)>;
/// The process ID of each broker.
type Processes = Arc<Mutex<BTreeMap<i32, u32>>>;

/// One relay per broker. Dropping this value closes all connections.
pub struct Relays {
    addresses: BTreeMap<i32, SocketAddr>,
    cuts: watch::Sender<Cuts>,
    processes: Processes,
    _tasks: JoinSet<()>,
}

impl Relays {
    /// Begins to relay to these brokers' peer listeners, over `links` if there are any.
    ///
    /// # Errors
    /// [`Error::Io`]: no port is free.
    pub async fn start(
        brokers: impl IntoIterator<Item = (i32, SocketAddr)>,
        links: Option<Arc<Links>>,
    ) -> Result<Relays> {
        let (cuts, _) = watch::channel(Cuts::new());
        let processes = Processes::default();
        let mut addresses = BTreeMap::new();
        let mut tasks = JoinSet::new();
        for (id, peer) in brokers {
            let failed = || Error::io("listening for connections between brokers");
            let listener = listen(links.is_some()).map_err(failed())?;
            addresses.insert(id, listener.local_addr().map_err(failed())?);
            let relay = Relay {
                to: id,
                peer,
                cuts: cuts.subscribe(),
                links: links.clone(),
                processes: Arc::clone(&processes),
            };
            tasks.spawn(relay.run(listener));
        }
        Ok(Relays {
            addresses,
            cuts,
            processes,
            _tasks: tasks,
        })
    }

    /// The address that a broker should advertise to its peers.
    pub fn address(&self, broker: i32) -> Option<SocketAddr> {
        self.addresses.get(&broker).copied()
    }

    /// Registers the process ID of a started broker.
    pub fn started(&self, broker: i32, pid: u32) {
        let mut processes = self
            .processes
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        processes.insert(broker, pid);
    }

    /// Blocks or restores a broker's outbound (`from`) and inbound (`to`) peer traffic.
    pub fn cut(&self, broker: i32, from: bool, to: bool) {
        self.cuts.send_modify(|cuts| {
            cuts.insert(broker, (from, to));
        });
    }
}

fn listen(has_links: bool) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    if has_links {
        socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    }
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    socket.listen(BACKLOG)
}

/// The state of one relay task.
struct Relay {
    to: i32,
    peer: SocketAddr,
    cuts: watch::Receiver<Cuts>,
    /// Simulated links between brokers. Connections over these links cannot be cut.
    links: Option<Arc<Links>>,
    processes: Processes,
}

impl Relay {
    async fn run(self, listener: TcpListener) {
        let relay = Arc::new(self);
        // The connection tasks are cancelled when the listener is dropped.
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => {
                        let relay = Arc::clone(&relay);
                        connections.spawn(async move { relay.connect(stream, from).await });
                    }
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                },
                Some(_) = connections.join_next(), if !connections.is_empty() => {}
            }
        }
    }

    /// Forwards data until both sides close or one fails. If the target broker is down, the
    /// connection is accepted and then closed, as if the broker had just crashed.
    async fn connect(&self, near: TcpStream, from: SocketAddr) {
        let Ok(far) = TcpStream::connect(self.peer).await else {
            return;
        };
        let from = match near.local_addr() {
            Ok(relay) => self.owner(&near, from, relay).await,
            Err(_) => return,
        };
        let _ = near.set_nodelay(true);
        let _ = far.set_nodelay(true);
        let (near_read, near_write) = near.into_split();
        let (far_read, far_write) = far.into_split();
        if let Some(links) = &self.links {
            let outbound = links.forward(near_read, far_write, (from, self.to));
            let back = links.forward(far_read, near_write, (self.to, from));
            let _ = tokio::try_join!(outbound, back);
            return;
        }
        let outbound = forward(near_read, far_write, self.cuts.clone(), (from, self.to));
        let back = forward(far_read, near_write, self.cuts.clone(), (self.to, from));
        let _ = tokio::try_join!(outbound, back);
    }

    /// The ID of the broker that connected `from` an address, or 0 for a client in this process or
    /// a connection that is already closed.
    async fn owner(&self, near: &TcpStream, from: SocketAddr, relay: SocketAddr) -> i32 {
        for _ in 0..LOOKUPS_MAX {
            // The table can omit a socket if it changes while it is read.
            // Reading it can take many milliseconds, which must not delay the other connections.
            let read =
                tokio::task::spawn_blocking(|| std::fs::read_to_string("/proc/net/tcp").ok());
            let table = read.await.ok().flatten().unwrap_or_default();
            if let Some(socket) = socket_between(&table, from, relay) {
                let processes = self
                    .processes
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .clone();
                let mut known = processes.into_iter();
                if let Some((broker, _)) = known.find(|(_, pid)| has_socket(*pid, socket)) {
                    return broker;
                }
                // A closed socket has no inode.
                if socket == "0" || has_socket(std::process::id(), socket) {
                    return 0;
                }
            } else if near.peer_addr().is_err() {
                return 0;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        0
    }
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut cuts: watch::Receiver<Cuts>,
    direction: (i32, i32),
) -> std::io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await;
        // While a direction is blocked, closing the connection is delayed too.
        if cuts
            .wait_for(|cuts| !is_cut(cuts, direction))
            .await
            .is_err()
        {
            return Ok(());
        }
        match read? {
            0 => return to.shutdown().await,
            read => to.write_all(&buffer[..read]).await?,
        }
    }
}

fn is_cut(cuts: &Cuts, (from, to): (i32, i32)) -> bool {
    // A broker can always reach itself.
    from != to
        && (cuts.get(&from).is_some_and(|cut| cut.0) || cuts.get(&to).is_some_and(|cut| cut.1))
}

/// Finds a connection's inode in the text of `/proc/net/tcp`. Connections to different addresses can
/// share a local port, so both addresses must match.
fn socket_between(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<&str> {
    let encode = |address| match address {
        SocketAddr::V4(address) => {
            let host = u32::from_ne_bytes(address.ip().octets());
            Some(format!("{host:08X}:{:04X}", address.port()))
        }
        SocketAddr::V6(_) => None,
    };
    let (local, remote) = (encode(local)?, encode(remote)?);
    let mut sockets = table.lines().map(|line| line.split_whitespace());
    // The fields of each line are: entry number, local address, remote address, state, …, inode.
    sockets.find_map(|mut fields| {
        (fields.nth(1)? == local && fields.next()? == remote)
            .then(|| fields.nth(6))
            .flatten()
    })
}

fn has_socket(pid: u32, inode: &str) -> bool {
    let wanted = format!("socket:[{inode}]");
    let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    files.flatten().any(|file| {
        let link = std::fs::read_link(file.path());
        link.is_ok_and(|link| link.as_os_str() == wanted.as_str())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Connects through a relay to an echo server. This process acts as broker 1 and the server as
    /// broker 2.
    async fn connected() -> (Relays, TcpStream) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let brokers = [(2, listener.local_addr().unwrap())];
        let relays = Relays::start(brokers, None).await.unwrap();
        relays.started(1, std::process::id());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await
        });
        let stream = TcpStream::connect(relays.address(2).unwrap())
            .await
            .unwrap();
        (relays, stream)
    }

    async fn echo(stream: &mut TcpStream, byte: u8) -> u8 {
        stream.write_all(&[byte]).await.unwrap();
        stream.read_u8().await.unwrap()
    }

    #[tokio::test]
    async fn blocked_data_is_delivered_after_the_link_is_restored() {
        let (relays, mut stream) = connected().await;
        assert_eq!(echo(&mut stream, 1).await, 1);
        for (from, to) in [(true, false), (false, true), (true, true)] {
            relays.cut(1, from, to);
            stream.write_all(&[7]).await.unwrap();
            let soon = tokio::time::timeout(Duration::from_millis(30), stream.read_u8()).await;
            assert!(soon.is_err(), "something got through");
            relays.cut(1, false, false);
            assert_eq!(stream.read_u8().await.unwrap(), 7);
        }
    }

    #[tokio::test]
    async fn connections_that_share_a_local_port_are_distinguished() {
        let (mut local, mut connections) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Vec::new());
        for _ in 0..2 {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            let (socket, remote) = (TcpSocket::new_v4().unwrap(), listener.local_addr().unwrap());
            socket.set_reuseaddr(true).unwrap();
            socket.bind(local).unwrap();
            local = socket.local_addr().unwrap();
            connections.push((socket.connect(remote).await.unwrap(), remote, listener));
        }
        for (stream, remote, _) in &connections {
            let file = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(stream));
            let found = (0..LOOKUPS_MAX).find_map(|_| {
                let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
                socket_between(&table, local, *remote).map(|inode| format!("socket:[{inode}]"))
            });
            assert_eq!(found.as_deref(), std::fs::read_link(file).unwrap().to_str());
        }
    }

    #[tokio::test]
    async fn eof_is_forwarded() {
        let (_relays, mut stream) = connected().await;
        assert_eq!(echo(&mut stream, 3).await, 3);
        stream.shutdown().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    }
}
