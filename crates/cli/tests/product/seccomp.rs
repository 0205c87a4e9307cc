//! The broker under a system call filter, such as that of an older systemd unit.

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use crate::harness::Broker;

/// Applies the filter to this thread and its children. Returns the broker's log.
fn serve_under(call: i64, action: SeccompAction) -> String {
    let (rules, machine) = (
        [(call, Vec::new())].into(),
        std::env::consts::ARCH.try_into().unwrap(),
    );
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, action, machine).unwrap();
    seccompiler::apply_filter(&BpfProgram::try_from(filter).unwrap()).unwrap();
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "orders"]).ok();
    assert_eq!(broker.run_with(&["produce", "orders"], "one\n").code, 0);
    assert_eq!(broker.run(&["consume", "orders", "-e"]).out, "one\n");
    broker.kill();
    broker.spawn(&[]);
    assert_eq!(broker.run(&["consume", "orders", "-e"]).out, "one\n");
    broker.log()
}

#[test]
fn records_are_served_and_a_forbidden_mincore_is_reported() {
    for (call, action) in [
        (libc::SYS_mincore, SeccompAction::KillProcess),
        (libc::SYS_mincore, SeccompAction::Errno(libc::EPERM as u32)),
        (libc::SYS_swapoff, SeccompAction::KillProcess),
    ] {
        // A filter cannot be removed from its thread.
        let log = std::thread::spawn(move || serve_under(call, action))
            .join()
            .unwrap();
        assert_eq!(
            log.contains("SystemCallFilter"),
            call == libc::SYS_mincore,
            "{log}"
        );
    }
}
