//! Hosts, their network and their clocks, on turmoil (ADR 0070).
//!
//! A run can be repeated only if it has a process of its own, which also replaces the C library's clock
//! and random numbers. `tests/simulation/main.rs` does that.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use timberline_runtime::simulation::Environment;
use timberline_runtime::{FaultPoint, PastBug, Promise, RarePath, thread};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use turmoil::{Protocol, Segment, Sim};

use crate::promises::Promises;

/// The host of the test and its clients. This network is reserved for documentation.
pub const CLIENTS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 254));
/// The true time at which every run begins: 2027-01-01.
const START_MS: u64 = 1_798_761_600_000;
/// A run that takes longer than this has hung.
const DURATION_MAX: Duration = Duration::from_hours(1);
/// The writes that a socket accepts before its peer reads.
const SOCKET_WRITES_MAX: usize = 1024;

/// What is wrong with a host. The default is a healthy one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Condition {
    pub clock_offset_ms: i64,
    /// The largest additional time for a sync.
    pub sync_delay_ms: u64,
    /// The largest additional time for a request to the store, and for its response.
    pub store_delay_ms: u64,
    /// The chance that such a request or response fails.
    pub store_failure_percent: u32,
}

#[derive(Default)]
struct HostState {
    runtime: Option<Handle>,
    condition: Condition,
}

type Command = Box<dyn FnOnce(&mut Sim<'static>)>;

#[derive(Default)]
struct World {
    seed: u64,
    bug: Option<PastBug>,
    addresses: Cell<u8>,
    hosts: RefCell<BTreeMap<IpAddr, HostState>>,
    commands: RefCell<Vec<Command>>,
    promises: RefCell<Promises>,
    forces_rare_paths: Cell<bool>,
    reached: RefCell<BTreeMap<RarePath, u64>>,
}

thread_local! {
    static WORLD: OnceCell<&'static World> = const { OnceCell::new() };
}

fn try_world() -> Option<&'static World> {
    WORLD.with(|world| world.get().copied())
}

fn world() -> &'static World {
    try_world().expect("no simulation is running")
}

impl World {
    /// The broker's host whose code is running.
    fn current(&self) -> Option<(IpAddr, Condition)> {
        let id = Handle::try_current().ok()?.id();
        let hosts = self.hosts.borrow();
        let (address, host) = hosts.iter().find(|(_, host)| {
            host.runtime
                .as_ref()
                .is_some_and(|runtime| runtime.id() == id)
        })?;
        Some((*address, host.condition))
    }

    fn condition(&self) -> Condition {
        self.current()
            .map(|(_, condition)| condition)
            .unwrap_or_default()
    }
}

impl Environment for World {
    fn wall_time(&self) -> SystemTime {
        let start_ms = START_MS.saturating_add_signed(self.condition().clock_offset_ms);
        UNIX_EPOCH + Duration::from_millis(start_ms) + elapsed()
    }

    fn bug(&self) -> Option<PastBug> {
        self.bug
    }

    fn fault_point(&self, point: FaultPoint) -> io::Result<()> {
        let condition = self.condition();
        let (delay_ms, failure_percent) = match point {
            FaultPoint::DiskSync => (1..=2 + condition.sync_delay_ms, 0),
            _ => (
                0..=1 + condition.store_delay_ms,
                condition.store_failure_percent,
            ),
        };
        thread::sleep(Duration::from_millis(rand::random_range(delay_ms)));
        match rand::random_ratio(failure_percent, 100) {
            true => Err(io::Error::other("an injected failure")),
            false => Ok(()),
        }
    }

    fn verify(&self, promise: Promise) {
        self.promises.borrow_mut().verify(current_host(), &promise);
    }

    fn reach(&self, path: RarePath) {
        *self.reached.borrow_mut().entry(path).or_default() += 1;
    }

    fn forces(&self, _path: RarePath) -> bool {
        self.forces_rare_paths.get() && rand::random_ratio(1, 6)
    }
}

/// The result of [`run`].
pub struct Trace {
    pub duration: Duration,
    /// Covers the time, the addresses and the content of every packet, if that was requested.
    pub packets_hash: u64,
    /// How often each rare path was reached.
    pub reached: BTreeMap<RarePath, u64>,
}

/// Runs `test` to its end in virtual time. Hosts run for one `step` in turn, and exchange packets between steps.
pub fn run(
    seed: u64,
    step: Duration,
    bug: Option<PastBug>,
    hashes_packets: bool,
    test: impl Future<Output = ()> + 'static,
) -> Trace {
    let world = WORLD.with(|world| {
        *world.get_or_init(|| {
            Box::leak(Box::new(World {
                seed,
                bug,
                ..World::default()
            }))
        })
    });
    timberline_runtime::simulation::start(world);
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(step)
        .enable_random_order()
        .simulation_duration(DURATION_MAX)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(5))
        .tcp_capacity(SOCKET_WRITES_MAX)
        .build();
    sim.client(CLIENTS, async {
        test.await;
        Ok(())
    });
    let mut packets = DefaultHasher::new();
    while !sim.step().unwrap() {
        for command in world.commands.take() {
            command(&mut sim);
        }
        if hashes_packets {
            hash_packets(&sim, &mut packets);
        }
    }
    let trace = Trace {
        duration: sim.elapsed(),
        packets_hash: packets.finish(),
        reached: world.reached.take(),
    };
    // The brokers' destructors cannot run outside their hosts.
    std::mem::forget(sim);
    trace
}

fn hash_packets(sim: &Sim<'_>, hasher: &mut DefaultHasher) {
    let now = sim.elapsed();
    sim.links(|links| {
        for packet in links.flatten() {
            if let Protocol::Tcp(Segment::Data(_, bytes)) = packet.protocol() {
                hasher.write_u64(xxhash_rust::xxh3::xxh3_64_with_seed(
                    bytes,
                    now.as_millis() as u64,
                ));
                packet.pair().hash(hasher);
            }
        }
    });
}

pub fn is_running() -> bool {
    try_world().is_some()
}

/// 0 outside a simulation.
pub fn seed() -> u64 {
    try_world().map_or(0, |world| world.seed)
}

/// The virtual time since the run began.
pub fn elapsed() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// The host whose code is running.
pub fn current_host() -> IpAddr {
    try_world()
        .and_then(World::current)
        .map_or(CLIENTS, |(address, _)| address)
}

pub(crate) fn new_address() -> Option<SocketAddr> {
    let count = &try_world()?.addresses;
    count.set(count.get() + 1);
    Some((Ipv4Addr::new(192, 0, 2, count.get()), 7072).into())
}

/// Tells the simulation which directory backs the promises of the broker that is about to start.
pub(crate) fn register_directory(member: &crate::Member) {
    let config = &member.config;
    let seed = config
        .cluster
        .seeds
        .0
        .first()
        .and_then(|seed| seed.parse::<SocketAddr>().ok());
    world().promises.borrow_mut().register(
        member.host(),
        seed.map_or(member.host(), |seed| seed.ip()),
        member.disk.clone(),
        config.storage.data_dir.clone(),
    );
}

/// From now on, also verifies some promises by a whole recovery. No file may be damaged while its broker runs.
pub fn sample_recoveries() {
    world().promises.borrow_mut().samples_recoveries = true;
}

/// From now on, brokers sometimes do what only a long history would otherwise require.
pub fn force_rare_paths() {
    world().forces_rare_paths.set(true);
}

/// Stops verifying promises, for a test that destroys what they rely on.
pub fn suspend_promises() {
    world().promises.borrow_mut().is_suspended = true;
}

/// The offset below which a partition's records were verified to be durable on a majority.
pub fn durable_offset(topic: uuid::Uuid, partition: i32) -> i64 {
    let tag = timberline_storage::chain_seed(topic, partition as u32);
    world().promises.borrow().high_watermark(tag)
}

/// When leaders of a partition have reported that cached records may be lost, and from which offset.
pub fn possible_losses(topic: uuid::Uuid, partition: i32) -> Vec<(Duration, i64)> {
    let tag = timberline_storage::chain_seed(topic, partition as u32);
    world().promises.borrow().losses(tag)
}

/// Changes the condition of a host that has been booted. It lasts through crashes.
pub fn change(host: IpAddr, change: impl FnOnce(&mut Condition)) {
    change(&mut world().hosts.borrow_mut().get_mut(&host).unwrap().condition);
}

/// Gives every packet between two hosts that have been booted this delay.
pub async fn set_latency(one: IpAddr, other: IpAddr, latency: Duration) {
    let set = between_steps(move |sim| sim.set_link_latency(one, other, latency));
    set.await.unwrap();
}

/// Runs a command while no host runs, even if its result is not awaited.
fn between_steps<T: 'static>(
    command: impl FnOnce(&mut Sim<'static>) -> T + 'static,
) -> oneshot::Receiver<T> {
    let (sender, result) = oneshot::channel();
    world()
        .commands
        .borrow_mut()
        .push(Box::new(|sim| drop(sender.send(command(sim)))));
    result
}

/// Waits until the crashes that have been requested have happened.
pub async fn next_step() {
    between_steps(|_| ()).await.unwrap();
}

/// A process on a simulated host, which is killed on drop. The host then refuses connections.
pub(crate) struct Host {
    address: IpAddr,
    runtime: Handle,
}

impl Host {
    pub(crate) async fn boot(address: IpAddr) -> Host {
        let booted = between_steps(move |sim| {
            if !world().hosts.borrow().contains_key(&address) {
                sim.host(address, move || {
                    world()
                        .hosts
                        .borrow_mut()
                        .entry(address)
                        .or_default()
                        .runtime = Some(Handle::current());
                    std::future::pending()
                });
            }
            world().hosts.borrow()[&address].runtime.clone().unwrap()
        });
        Host {
            address,
            runtime: booted.await.unwrap(),
        }
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs `last` immediately before the process is killed.
    pub(crate) async fn crash<T: 'static>(self, last: impl FnOnce() -> T + 'static) -> T {
        let result = between_steps(|_| last());
        drop(self);
        result.await.unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let address = self.address;
        drop(between_steps(move |sim| sim.bounce(address)));
    }
}
