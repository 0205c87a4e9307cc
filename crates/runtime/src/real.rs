//! The operating system's implementation.
#![cfg_attr(
    feature = "simulation",
    allow(unreachable_pub, unused, reason = "the wrappers use only a part")
)]

use std::io;
use std::time::SystemTime;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The time by this host's clock.
#[inline]
pub fn wall_time() -> SystemTime {
    SystemTime::now()
}

/// Reads the state of the host or the process.
pub fn read_proc_file(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// Like [`Handle::spawn_blocking`].
pub fn spawn_blocking_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    runtime.spawn_blocking(|| {
        crate::IS_IN_BLOCKING_POOL.set(true);
        work()
    })
}

/// Does nothing outside a simulation.
///
/// # Errors
/// The injected error.
#[inline]
pub fn fault_point(_: crate::FaultPoint) -> io::Result<()> {
    Ok(())
}

#[inline]
pub(crate) fn injected_bug() -> Option<crate::PastBug> {
    None
}

/// Locks and channels that block a thread.
pub mod sync {
    pub use std::sync::mpsc;

    pub use parking_lot::{
        Condvar, FairMutex, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard,
    };
}

/// Threads.
pub mod thread {
    use std::cell::RefCell;
    pub use std::thread::{JoinHandle, sleep};

    /// Starts a thread.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn spawn(
        name: &str,
        work: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<JoinHandle<()>> {
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(work)
    }

    /// Processes the first item on this thread, and each other item on a thread of its own.
    pub fn map_parallel<I: Send, T: Send>(
        mut items: impl Iterator<Item = I>,
        work: impl Fn(I) -> T + Sync,
    ) -> Vec<T> {
        let (first, work) = (items.next(), &work);
        std::thread::scope(|scope| {
            let others = Vec::from_iter(items.map(|item| scope.spawn(move || work(item))));
            let others = others.into_iter().map(|other| {
                other
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            });
            first.map(work).into_iter().chain(others).collect()
        })
    }

    /// The content of a `thread_local!` that must be separate for simulated threads too.
    #[derive(Debug, Default)]
    pub struct Local<T>(RefCell<Option<T>>);

    impl<T> Local<T> {
        /// Has no value on any thread.
        pub const fn new() -> Local<T> {
            Local(RefCell::new(None))
        }

        /// Accesses this thread's value. `access` must not block.
        pub fn with<R>(&self, access: impl FnOnce(&mut Option<T>) -> R) -> R {
            access(&mut self.0.borrow_mut())
        }
    }
}

/// TCP sockets.
pub mod net {
    use std::net::SocketAddr;

    pub use tokio::net::{TcpListener, TcpStream};

    /// Connects a configured socket.
    ///
    /// # Errors
    /// The address is unreachable, or refuses the connection.
    pub async fn connect(
        socket: tokio::net::TcpSocket,
        address: SocketAddr,
    ) -> std::io::Result<TcpStream> {
        socket.connect(address).await
    }

    /// The operating system's socket, which a simulated stream or listener lacks.
    pub fn os_socket<S>(socket: &S) -> Option<&S> {
        Some(socket)
    }
}

/// A runtime with a thread of its own, for tasks that an application's busy or blocked threads must not delay.
/// It starts on first use and lasts as long as the process. `None` if it cannot be started.
pub fn background_runtime() -> Option<tokio::runtime::Handle> {
    static RUNTIME: std::sync::OnceLock<Option<tokio::runtime::Handle>> =
        std::sync::OnceLock::new();
    let start = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("timberline".to_owned());
        thread
            .spawn(move || runtime.block_on(std::future::pending::<()>()))
            .ok()?;
        Some(handle)
    };
    RUNTIME.get_or_init(start).clone()
}

#[inline]
pub(crate) fn is_active() -> bool {
    false
}

#[inline]
pub(crate) fn report_promise(_: crate::Promise) {}

#[inline]
pub(crate) fn report_path(_: crate::RarePath) {}

#[inline]
pub(crate) fn is_forced(_: crate::RarePath) -> bool {
    false
}
