"""Measures compaction, the upload after a purged tombstone and the verification of backups at two sizes."""

import os
import tempfile
import time
from pathlib import Path

from tests.common.processes import wait_for
from tests.operations.scale.cluster import KIB, MIB, Cluster, started

VALUE = bytes(200)
SETTINGS = {"log.housekeeping_interval": "200ms", "log.segment_bytes": "1MiB", "compaction.rate": "4GiB"}
COMPACTED = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1000, "delete.retention.ms": 0}


def write_keys(cluster: Cluster, keys: int) -> None:
    cluster.write("t", ((0, b"%08d" % key, VALUE) for key in range(keys)))


def settled(cluster: Cluster, metric: str) -> float:
    """Returns a counter once it has stopped rising."""

    def poll() -> float | None:
        before = cluster.total(metric)
        time.sleep(3)
        return before if before == cluster.total(metric) else None

    return wait_for(metric, poll, 600)


def compaction(keys: int, memory: int) -> None:
    with started(1, SETTINGS | {"compaction.memory": memory}) as cluster:
        cluster.create_topic("t", 1, {})
        write_keys(cluster, keys)
        write_keys(cluster, keys)
        size = cluster.partitions("t")[0]["size_bytes"]
        cluster.command("topic", "config", "t", "--yes", *(f"--set={key}={value}" for key, value in COMPACTED.items()))
        cost, passes = settled(cluster, "timberline_compaction_io_bytes_total"), cluster.total("timberline_compaction_passes_total")
        print(f"compaction of {keys} keys, {size / MIB:.0f} MiB, in {memory // KIB} KiB: {passes:.0f} passes, {cost / MIB:.0f} MiB of I/O")


def purge(keys: int) -> None:
    with tempfile.TemporaryDirectory() as store, started(1, SETTINGS | {"tier.url": store}) as cluster:
        cluster.create_topic("t", 1, COMPACTED)
        uploaded = []
        for write in (lambda: write_keys(cluster, keys), lambda: cluster.write("t", [(0, b"%08d" % 0, None), (0, b"last", VALUE)])):
            write()
            settled(cluster, "timberline_compaction_io_bytes_total")
            cluster.command("backup", "create")
            uploaded.append(cluster.total("timberline_tier_uploaded_bytes_total"))
        print(f"deleting one key of {cluster.partitions('t')[0]['size_bytes'] / MIB:.0f} MiB uploads {(uploaded[1] - uploaded[0]) / MIB:.0f} MiB")


def verification(objects: int) -> None:
    """A round lists every object, whichever point needs it, so empty files stand in for old segments."""
    with tempfile.TemporaryDirectory() as store, started(1, {"tier.url": store, "backup.verify_interval": "1s"}) as cluster:
        cluster.command("backup", "create")
        process = Path(f"/proc/{cluster.processes[1].pid}")

        def after_round() -> tuple[float, int]:
            """Returns the broker's processor time and its peak memory."""
            before = verified()
            wait_for("a verification", lambda: verified() != before, interval_s=0.3)
            ticks, status = (process / "stat").read_text().split()[13:15], (process / "status").read_text().split()
            return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), int(status[status.index("VmHWM:") + 1]) * KIB

        def verified() -> int:
            return max(point["verified_ms"] or 0 for point in cluster.query("backup", "list")["points"])

        _, idle = after_round()
        root = Path(store) / cluster.query("cluster", "info")["cluster_id"] / "filler"
        for directory in (root / str(number) for number in range(objects // 1000)):
            directory.mkdir(parents=True)
            (directory / "0").touch()
            for name in range(1, 1000):
                os.link(directory / "0", directory / str(name))
        (began, _), (ended, peak) = after_round(), after_round()
        print(f"verifying {objects} objects: {ended - began:.1f} s of processor time, {(peak - idle) / MIB:.0f} MiB of memory")


if __name__ == "__main__":
    for count in (50_000, 500_000):
        compaction(count, 512 * KIB)
        compaction(count, 128 * MIB)
        purge(count)
        verification(count)
