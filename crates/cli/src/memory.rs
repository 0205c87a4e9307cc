//! The allocator, and how a program that runs for long gives free memory back to the system.

use std::time::Duration;

/// Allocates less memory and faster than the system's under the broker's load of many short-lived buffers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Longer than the second for which the allocator keeps what is free.
const RETURN_EVERY: Duration = Duration::from_secs(2);

/// Has free memory returned while the program is idle, too. Never ends.
///
/// mimalloc returns memory while the program allocates and frees, and when a thread that has allocated ends. An idle program would
/// keep all that its start or its last burst needed. The crate has no safe call that asks for it, so a thread is made to end.
pub(crate) async fn return_when_idle() {
    loop {
        tokio::time::sleep(RETURN_EVERY).await;
        let allocate = || drop(std::hint::black_box(Box::new(0u8)));
        // Without a thread the memory stays until the next try.
        let _ = std::thread::Builder::new().spawn(allocate);
    }
}
