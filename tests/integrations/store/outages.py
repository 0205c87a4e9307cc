"""Stores that are slow, down or hung."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

from clients import RECORD_BYTES
from fixture import check_intact
from harness import AVAILABLE, BACKUP, MB, TIMEOUT_S, Case, Skipped, warnings

from tests.common.processes import check, spawn, wait_for
from tests.integrations.store.lookups import (
    RECORDS_BEFORE,
    committed_offsets,
    create_evicted_topic,
    empty_caches,
    evict_all,
    next_timestamp,
    offsets_for_time,
)

LOOKUP_PARTITIONS, LOOKUP_LATENCY_S = 300, 0.1
# With `tier.timeout` at 500 ms, a thread for each abandoned request would exceed the limit within a few seconds.
HANG_S, ADDED_THREADS_MAX = 12, 64


def restart_in_outage(case: Case) -> str:
    """After the restart, the consumer validates its position, whose leader epoch has only evicted records."""
    cluster = case.start({"backup.enable": "true"})
    writer = case.tiered_topic(cluster, "events")
    writer.write(100 * RECORD_BYTES)
    reader = case.reader(writer)
    reader.read_to("events", writer.ends())
    evict_all(cluster, "events")

    case.proxy.is_down = True
    for _ in range(2):
        cluster.restart()
        time_ms, ends = next_timestamp(), writer.ends()
        writer.write(10 * RECORD_BYTES)
        reader.read_to("events", writer.ends(), TIMEOUT_S)
        found = offsets_for_time(cluster, "events", 1, time_ms)
        check(found == ends, f"a lookup by time returned {found} instead of {ends}")
    check(cluster.metric(1, AVAILABLE) == 0, "the store is reported as available")
    return "a caught-up consumer and lookups of local records do not need the store"


def restart_in_hang(case: Case) -> str:
    """The first probe outlasts the test, so only the lack of a response can cause the warning."""
    cluster = case.start({"tier.timeout": "10m"})
    case.evicted_topic(cluster, "events", 2 * MB)
    case.proxy.latency_s = 600
    cluster.kill(1)
    cluster.start()
    case.until("a warning", lambda: "has not responded" in warnings(cluster))
    return "a store that hangs from the start is reported"


def late_packs(case: Case) -> str:
    cluster = case.start({**BACKUP, "tier.timeout": "2s"})
    cluster.create_topic("events", 1, {})
    case.until("a restore point", lambda: case.objects(".point"))
    case.proxy.pack_delay_s = 4
    first = len(case.proxy.calls)

    def packs(operation: str) -> set[str]:
        return {key for call in case.proxy.calls[first:] if call.matches(operation, ".pack") for key in call.keys}

    case.until("a write of a pack", lambda: packs("put"))
    late = packs("put")
    case.until("the deletion of that pack", lambda: late <= packs("delete"))
    return "a pack that is acknowledged after the timeout is deleted"


def lookups_by_time(case: Case, brokers: int) -> str:
    cluster = case.start({"tier.delete_delay": "1h", "log.housekeeping_interval": "1s"}, brokers)
    time_ms = create_evicted_topic(cluster, "events", LOOKUP_PARTITIONS)

    def seek() -> list[int]:
        cluster.command("group", "seek", "replay", "--topic", "events", "--to", f"@{time_ms}", "--yes")
        return committed_offsets(cluster, "replay", "events", LOOKUP_PARTITIONS)

    for name, lookup in (("librdkafka", lambda: offsets_for_time(cluster, "events", LOOKUP_PARTITIONS, time_ms)), ("group seek", seek)):
        case.proxy.latency_s = 0
        empty_caches(cluster)
        case.proxy.latency_s = LOOKUP_LATENCY_S
        found = lookup()
        check(found == [RECORDS_BEFORE] * LOOKUP_PARTITIONS, f"{name} found the offsets {found}")
    return f"librdkafka and `group seek` find the offsets of {LOOKUP_PARTITIONS} evicted partitions"


def mount(case: Case, mount_point: Path) -> subprocess.Popen[bytes]:
    """Mounts a FUSE file system. While its server is stopped, it behaves like a hard NFS mount whose server is down."""
    if os.geteuid() != 0 or not os.access("/dev/fuse", os.R_OK | os.W_OK) or not shutil.which("bindfs"):
        raise Skipped("needs root, /dev/fuse and bindfs")
    source, log = case.directory / "server/files", case.directory / "bindfs.log"
    for directory in (source, mount_point):
        directory.mkdir(parents=True)
    server = spawn(["bindfs", "-f", source, mount_point], log, {})
    case.callback(server.wait)
    case.callback(server.kill)
    wait_for("bindfs", lambda: mount_point.is_mount() or server.poll() is not None)
    if server.poll() is not None:
        raise Skipped(f"bindfs cannot mount: {log.read_text().strip()}")
    case.callback(subprocess.run, ["umount", "--lazy", mount_point], check=False)
    return server


def hung_mount(case: Case) -> str:
    server = mount(case, case.directory / "mount")
    cluster = case.start({"tier.url": case.directory / "mount", "tier.endpoint": "", "tier.timeout": "500ms", "tier.delete_delay": "1h"})
    # A process cannot always be killed while it waits for the file system, so the server continues before the broker is killed.
    case.callback(server.send_signal, signal.SIGCONT)
    history = case.tiered_topic(cluster, "history", 32)
    history.write(32 * 5 * RECORD_BYTES)
    evict_all(cluster, "history")
    # Segments of this size are uploaded in several parts.
    large = case.tiered_topic(cluster, "large", 3, {"segment.bytes": 9 * MB})
    cluster.create_topic("local", 1, {})
    local = case.writer(cluster, "local")

    def threads() -> int:
        return len(os.listdir(f"/proc/{cluster.processes[1].pid}/task"))

    def check_local_records() -> None:
        local.write(10 * RECORD_BYTES)
        large.write(30 * RECORD_BYTES)
        case.reader(local).read_to("local", local.ends(), TIMEOUT_S)
        end = large.ends()[0]
        check(cluster.fetch(1, "large", end - 1).next_offset == end, "a local record of a tiered topic is unreadable")

    def check_responsive() -> None:
        check(threads() <= limit, f"the broker has {threads()} threads, and had {limit - ADDED_THREADS_MAX} before the mount hung")
        cluster.metric(1, AVAILABLE)

    limit = threads() + ADDED_THREADS_MAX
    server.send_signal(signal.SIGSTOP)
    replay = case.reader(history)
    case.throughout(HANG_S / 2, check_responsive)
    large.write(30 * MB)
    case.throughout(HANG_S / 2, check_responsive)
    case.until(f"{AVAILABLE} to be 0", lambda: cluster.metric(1, AVAILABLE) == 0)
    check_local_records()

    cluster.restart()
    check_local_records()
    case.throughout(HANG_S / 2, check_responsive)

    server.send_signal(signal.SIGCONT)
    replay.read_to("history", history.ends())
    # The short timeout could fail large uploads on a busy machine.
    del cluster.settings["tier.timeout"]
    cluster.restart()
    check_intact(large)
    return "the broker serves local records, stops and starts while the mount hangs"
