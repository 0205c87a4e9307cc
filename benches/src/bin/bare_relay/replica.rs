//! The leader and followers, which receive bytes and respond with synced positions.

use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use bytes::{Bytes, BytesMut};
use timberline_benches::print_line;

use crate::copy::Copy;
use crate::file::CopyFile;

/// Size of a read buffer in bytes.
const BLOCK_BYTES: usize = 1 << 20;
/// Queue capacity in chunks, for the leader's file and for each follower.
const CHUNKS: usize = 64;
/// Capacity of the leader's position queue.
const POSITIONS: usize = 1024;

/// Writes the leader's data and reports the synced position.
pub(crate) fn follow(file: CopyFile) -> anyhow::Result<()> {
    let mut leader = listen()?;
    let mut ack_stream = leader.try_clone()?;
    let mut copy = Copy::new(file, move |position| {
        write_position(&mut ack_stream, position)
    })?;
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        let read = leader.read(&mut block)?;
        if read == 0 {
            break;
        }
        copy.write(&block[..read])?;
    }
    print_line(&copy.finish()?.to_string());
    Ok(())
}

/// Writes and forwards the client's data, and reports the position synced by a majority.
pub(crate) fn lead(file: CopyFile, followers: &[SocketAddr]) -> anyhow::Result<()> {
    let followers = followers
        .iter()
        .map(connect)
        .collect::<io::Result<Vec<_>>>()?;
    let (synced, positions) = sync_channel(POSITIONS);
    let own = synced.clone();
    let copy = Copy::new(file, move |position| {
        own.send((0, position)).map_err(io::Error::other)
    })?;
    let client = listen()?;
    let copies_in_all = followers.len() + 1;
    thread::scope(|scope| {
        let (to_disk, chunks) = sync_channel(CHUNKS);
        let disk = scope.spawn(|| write_local_copy(copy, chunks));
        let mut copies = vec![to_disk];
        let mut threads = vec![scope.spawn(|| acknowledge(&client, copies_in_all, positions))];
        for (at, follower) in followers.iter().enumerate() {
            let (to_follower, chunks) = sync_channel(CHUNKS);
            copies.push(to_follower);
            threads.push(scope.spawn(move || forward(follower, chunks)));
            let synced = synced.clone();
            threads.push(scope.spawn(move || receive_positions(follower, at + 1, &synced)));
        }
        drop(synced);
        receive(&client, copies)?;
        for thread in threads {
            joined(thread.join())?;
        }
        print_line(&joined(disk.join())?.to_string());
        Ok(())
    })
}

/// Forwards the client's data to every replica.
fn receive(mut client: &TcpStream, copies: Vec<SyncSender<Bytes>>) -> anyhow::Result<()> {
    let mut free = BytesMut::new();
    loop {
        if free.is_empty() {
            free = BytesMut::zeroed(BLOCK_BYTES);
        }
        let read = client.read(&mut free)?;
        if read == 0 {
            return Ok(());
        }
        let chunk = free.split_to(read).freeze();
        for copy in &copies {
            copy.send(chunk.clone())?;
        }
    }
}

/// Writes the leader's local copy.
fn write_local_copy(mut copy: Copy, chunks: Receiver<Bytes>) -> anyhow::Result<u64> {
    for chunk in chunks {
        copy.write(&chunk)?;
    }
    copy.finish()
}

fn forward(mut follower: &TcpStream, chunks: Receiver<Bytes>) -> anyhow::Result<()> {
    for chunk in chunks {
        follower.write_all(&chunk)?;
    }
    Ok(follower.shutdown(Shutdown::Write)?)
}

fn receive_positions(
    follower: &TcpStream,
    number: usize,
    synced: &SyncSender<(usize, u64)>,
) -> anyhow::Result<()> {
    let mut positions = BufReader::new(follower);
    while let Some(position) = read_position(&mut positions)? {
        synced.send((number, position))?;
    }
    Ok(())
}

/// Sends the client the position that a majority has synced.
fn acknowledge(
    mut client: &TcpStream,
    copies: usize,
    positions: Receiver<(usize, u64)>,
) -> anyhow::Result<()> {
    let mut synced = vec![0; copies];
    let mut acknowledged = 0;
    while let Ok(first) = positions.recv() {
        for (number, position) in std::iter::once(first).chain(positions.try_iter()) {
            synced[number] = position;
        }
        let mut sorted = synced.clone();
        sorted.sort_unstable();
        let of_a_majority = sorted[(copies - 1) / 2];
        if of_a_majority > acknowledged {
            acknowledged = of_a_majority;
            write_position(&mut client, acknowledged)?;
        }
    }
    Ok(())
}

fn write_position(to: &mut impl Write, position: u64) -> io::Result<()> {
    to.write_all(&position.to_be_bytes())
}

/// Reads the next position, or `None` if the peer has closed.
pub(crate) fn read_position(from: &mut impl Read) -> io::Result<Option<u64>> {
    let mut position = [0; 8];
    match from.read_exact(&mut position) {
        Ok(()) => Ok(Some(u64::from_be_bytes(position))),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

pub(crate) fn connect(address: &SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Prints the listen address and accepts one connection.
fn listen() -> io::Result<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    print_line(&listener.local_addr()?.to_string());
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns a joined thread's result, converting a panic to an error.
pub(crate) fn joined<T, E: Into<anyhow::Error>>(
    result: thread::Result<Result<T, E>>,
) -> anyhow::Result<T> {
    result
        .map_err(|_| anyhow::anyhow!("a thread panicked"))?
        .map_err(Into::into)
}
