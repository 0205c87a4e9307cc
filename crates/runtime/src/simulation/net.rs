//! TCP sockets of tokio or of turmoil.
#![allow(missing_docs, reason = "see tokio")]

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::is_active;

/// Turmoil limits the number of unread writes, so this also limits the unread bytes.
const WRITE_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub enum Socket<R, S> {
    Real(R),
    Simulated(S),
}

pub type TcpStream = Socket<tokio::net::TcpStream, Box<turmoil::net::TcpStream>>;
pub type TcpListener = Socket<tokio::net::TcpListener, (turmoil::net::TcpListener, SocketAddr)>;

macro_rules! either {
    ($socket:expr, $name:ident => $call:expr) => {
        match $socket {
            Socket::Real($name) => $call,
            Socket::Simulated($name) => $call,
        }
    };
}

/// The operating system's socket, which a simulated stream or listener lacks.
pub fn os_socket<R, S>(socket: &Socket<R, S>) -> Option<&R> {
    match socket {
        Socket::Real(socket) => Some(socket),
        Socket::Simulated(_) => None,
    }
}

/// Connects a configured socket. A simulation ignores its options.
pub async fn connect(socket: tokio::net::TcpSocket, address: SocketAddr) -> io::Result<TcpStream> {
    if !is_active() {
        return socket.connect(address).await.map(Socket::Real);
    }
    drop(socket);
    Ok(Socket::Simulated(
        turmoil::net::TcpStream::connect(address).await?.into(),
    ))
}

impl TcpListener {
    pub async fn bind(mut address: SocketAddr) -> io::Result<TcpListener> {
        if !is_active() {
            return tokio::net::TcpListener::bind(address)
                .await
                .map(Socket::Real);
        }
        // Turmoil cannot bind a host's own address.
        let listener =
            turmoil::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await?;
        address.set_port(listener.local_addr()?.port());
        Ok(Socket::Simulated((listener, address)))
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Socket::Real(listener) => listener
                .accept()
                .await
                .map(|(stream, peer)| (Socket::Real(stream), peer)),
            Socket::Simulated((listener, _)) => listener
                .accept()
                .await
                .map(|(stream, peer)| (Socket::Simulated(stream.into()), peer)),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::Real(listener) => listener.local_addr(),
            Socket::Simulated((_, address)) => Ok(*address),
        }
    }
}

impl TcpStream {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.local_addr())
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.peer_addr())
    }

    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        either!(self, stream => stream.set_nodelay(nodelay))
    }

    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        either!(self, stream => stream.try_write(bytes))
    }

    pub fn poll_peek(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => stream.poll_peek(context, buffer))
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_read(context, buffer))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Real(stream) => Pin::new(stream).poll_write(context, bytes),
            Socket::Simulated(stream) => {
                Pin::new(stream).poll_write(context, &bytes[..bytes.len().min(WRITE_BYTES_MAX)])
            }
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Socket::Real(stream) = &mut *self {
            return Pin::new(stream).poll_write_vectored(context, slices);
        }
        let mut bytes = Vec::new();
        for slice in slices {
            bytes.extend_from_slice(&slice[..slice.len().min(WRITE_BYTES_MAX - bytes.len())]);
        }
        self.poll_write(context, &bytes)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_shutdown(context))
    }
}
