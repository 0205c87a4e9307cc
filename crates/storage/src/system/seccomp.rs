//! Detects a system call filter that forbids `mincore`, as systemd's `@system-service` does.

use std::ptr;
use std::sync::LazyLock;

use rustix::io::retry_on_intr;
use rustix::process::{DumpableBehavior, Pid, WaitOptions, set_dumpable_behavior, waitpid};

/// Whether this process can call `mincore`.
pub(crate) fn permits_mincore() -> bool {
    static PERMITTED: LazyLock<bool> = LazyLock::new(|| {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
        let is_permitted = status.lines().any(|line| line == "Seccomp:\t0") || succeeds_in_child();
        if !is_permitted {
            tracing::warn!(
                "mincore is not available, so a slow disk can delay unrelated requests, and \
                 evicted pages are not verified again; add mincore to the unit's SystemCallFilter"
            );
        }
        is_permitted
    });
    *PERMITTED
}

/// A process cannot read its filter, and a forbidden call may kill it.
fn succeeds_in_child() -> bool {
    // SAFETY: the child makes only system calls and never returns, so it needs no lock that another
    // thread may have held. With a length of 0, `mincore` accesses neither pointer.
    let child = unsafe {
        let child = libc::fork();
        if child == 0 {
            // SIGSYS would otherwise write the broker's memory to a core file.
            let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
            libc::_exit(libc::mincore(ptr::null_mut(), 0, [0].as_mut_ptr()));
        }
        child
    };
    Pid::from_raw(child.max(0))
        .and_then(|child| retry_on_intr(|| waitpid(Some(child), WaitOptions::empty())).ok()?)
        .is_some_and(|(_, status)| status.exit_status() == Some(0))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_permitted_call_succeeds_in_the_child() {
        assert!(super::succeeds_in_child());
    }
}
