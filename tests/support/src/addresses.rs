//! Loopback ports that stay reserved while their broker is down.
//!
//! A process reserves a block of TCP ports by binding the UDP port with the block's first number.
//! `tests/common/ports.py` does the same.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// Above the ports of drills, and below the ephemeral range.
const PORTS: Range<u16> = 24_000..32_750;
const BLOCK_PORTS: u16 = 50;

/// The first of 50 ports that no other test gets while this process runs.
pub fn base_port() -> u16 {
    let reserve = |base: u16| {
        let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, base)).ok()?;
        // A probe that listens could be inherited by a child that another thread is starting.
        let is_free = |port| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err();
        (base..base + BLOCK_PORTS).all(is_free).then(|| {
            std::mem::forget(reservation);
            base
        })
    };
    PORTS
        .step_by(BLOCK_PORTS.into())
        .find_map(reserve)
        .expect("all test ports are reserved")
}

/// An address that no other test gets while this process runs.
pub fn free_address() -> SocketAddr {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock();
    if unused.is_empty() {
        let base = base_port();
        *unused = base..base + BLOCK_PORTS;
    }
    (Ipv4Addr::LOCALHOST, unused.next().unwrap()).into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_port_is_returned_twice() {
        let blocks = [base_port(), base_port()].map(|base| base..base + BLOCK_PORTS);
        let singles = (0..120).map(|_| free_address().port());
        assert_eq!(
            BTreeSet::from_iter(blocks.into_iter().flatten().chain(singles)).len(),
            220
        );
    }
}
