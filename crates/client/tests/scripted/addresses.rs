//! Tests of bootstrapping when some addresses do not respond.

use std::net::SocketAddr;
use std::time::Duration;

use timberline_client::{Client, ClientOptions};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::broker::Broker;
use crate::with_timeout;

/// Returns an address that drops connection attempts, because its accept backlog is full.
async fn unresponsive_address() -> (SocketAddr, TcpListener, Vec<TcpStream>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut waiting = Vec::new();
    while let Ok(stream) =
        tokio::time::timeout(Duration::from_millis(200), TcpStream::connect(address)).await
    {
        waiting.push(stream.unwrap());
    }
    (address, listener, waiting)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_address_does_not_delay_the_next() {
    let broker = Broker::start(1).await;
    let (address, _listener, _waiting) = unresponsive_address().await;
    let options = ClientOptions::default()
        .bootstrap([address.to_string(), broker.state.address.to_string()])
        // The test would hang if the client waited for this timeout.
        .connect_timeout(Duration::from_hours(1));
    with_timeout(Client::connect(options)).await.unwrap();
}
