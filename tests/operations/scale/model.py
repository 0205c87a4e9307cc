"""Six brokers whose sizes, rates and limits are 1/32 of a production cluster's, under steady load.

It fails if a client gets an error, a record is lost or an operation does not end. Latencies and rates are only reported.
"""

import argparse
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from tests.common.processes import wait_for
from tests.common.volumes import Volume
from tests.operations.scale.cluster import BINARY, GIB, MIB, Cluster
from tests.operations.scale.load import RECORD_BYTES, Load

FACTOR, BROKERS, REPLICAS = 32, 6, 3
VOLUME_BYTES_PER_S, VOLUME_IOPS = 250 * MIB / FACTOR, 3000 / FACTOR
# The partitions of each topic and the weight of each in the load. A broker has 4,000 / FACTOR replicas.
TOPICS = {"busy": (18, 26), "wide": (232, 1)}
TARGETS = [(topic, number) for topic, (count, weight) in TOPICS.items() for number in range(count) for _ in range(weight)]
# Production values. All but the journal's are the defaults.
SIZES = {
    "storage.journal_bytes": 2 * GIB,
    "storage.checkpoint_bytes": 256 * MIB,
    "storage.pool_bytes": 4 * GIB,
    "log.segment_bytes": 256 * MIB,
    "cluster.transfer_rate": 80 * MIB,
    "compaction.rate": 64 * MIB,
    "compaction.memory": 128 * MIB,
}
# Dividing both sizes and rates leaves durations as they are, so the retained history and the outage are shortened as well.
HOUR_S, RETAINED_BYTES = 40, 400 * MIB
SETTINGS = {key: value // FACTOR for key, value in SIZES.items()} | {
    "storage.sync_interval": f"{FACTOR}ms",
    "cluster.election_timeout": "2s",
    "cluster.heartbeat_interval": "500ms",
    "cluster.replacement_after": f"{HOUR_S * 3 // 4}s",
    "broker.shards": 1,
}
OPERATIONS = ["replace_disk", "absence", "crash", "rolling_restart", "add_broker", "first_backup"]
TIMEOUT_S = 600


class Model:
    def __init__(self, stack: ExitStack, settings: dict[str, str], rate: float | None) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="timberline-model-")))
        self.cluster = cluster = Cluster(directory, BROKERS, BINARY, SETTINGS | settings, {})
        self.volumes = {at: Volume(stack, cluster.data_dir(at), 2, VOLUME_BYTES_PER_S, VOLUME_IOPS) for at in range(1, BROKERS + 2)}
        stack.enter_context(closing(cluster)).start()
        for topic, (count, weight) in TOPICS.items():
            size = RETAINED_BYTES * weight // len(TARGETS)
            cluster.create_topic(topic, count, {"retention.bytes": size}, REPLICAS)
            cluster.fill(topic, size, count)
        for volume in self.volumes.values():
            volume.limit()
            volume.evict(0)
        self.load = stack.enter_context(closing(Load(cluster, TARGETS, rate)))
        self.steady_p99 = self.spare = 0.0

    def measure(self, name: str, work: Callable[[], None]) -> tuple[float, float, float]:
        """Prints a row. Returns the bytes acknowledged per second, their p99, and the mean bytes per second of a volume."""
        self.evict()
        before = [volume.counters() for volume in self.volumes.values()]
        began, first, errors = time.monotonic(), len(self.load.latencies), len(self.load.errors)
        work()
        seconds, latencies = time.monotonic() - began, sorted(self.load.latencies[first:])
        after = [volume.counters() for volume in self.volumes.values()]
        read, written, iops = (
            sum(new[at] - old[at] for old, new in zip(before, after, strict=True)) / seconds / len(self.cluster.brokers) for at in range(3)
        )
        rate, p99 = len(latencies) * RECORD_BYTES / seconds, latencies[len(latencies) * 99 // 100]
        print(
            f"{name:16}{seconds:4.0f} s  {rate / MIB:.2f} MiB/s  p50 {latencies[len(latencies) // 2] * 1000:4.0f} ms  p99 {p99 * 1000:5.0f} ms",
            f"({p99 / (self.steady_p99 or p99):.1f} x)  {len(self.load.errors) - errors} errors;",
            f"a volume reads {read / MIB:.1f} and writes {written / MIB:.1f} MiB/s in {iops:.0f} requests/s,",
            f"and holds {self.cluster.total('timberline_log_size_bytes') / len(self.cluster.brokers) / MIB:.0f} MiB",
        )
        ordered, step = self.load.latencies[first:], len(latencies) // 20 + 1
        print(" " * 16, "slowest in each twentieth, in s:", *(f"{max(ordered[at : at + step]):.1f}" for at in range(0, len(ordered), step)))
        return rate, p99, read + written

    def evict(self) -> None:
        for volume in self.volumes.values():
            volume.evict(HOUR_S / 2)

    def settle(self) -> None:
        def is_settled() -> bool:
            return self.cluster.is_healthy() and not self.cluster.operations()

        wait_for("a healthy cluster without operations", is_settled, TIMEOUT_S, 1)

    def resume(self, broker: int) -> None:
        self.volumes[broker].evict(0)
        self.cluster.launch(broker)
        self.settle()

    def replace_disk(self) -> None:
        volume = self.volumes[4]
        self.cluster.kill(4)
        volume.unmount()
        volume.format()
        volume.limit()
        began = time.monotonic()
        self.resume(4)
        size = self.cluster.metric(4, "timberline_log_size_bytes")
        rate = size / (time.monotonic() - began)
        print(f"rebuilt {size / MIB:.0f} MiB at {rate / MIB:.1f} MiB/s, {rate / self.spare:.0%} of the spare bandwidth")

    def absence(self) -> None:
        self.cluster.stop(5)
        time.sleep(HOUR_S)
        self.resume(5)

    def crash(self) -> None:
        self.cluster.kill(6)
        self.resume(6)
        # Indexing continues after the broker is in sync.
        time.sleep(HOUR_S / 2)

    def rolling_restart(self) -> None:
        for broker in self.cluster.brokers:
            self.cluster.stop(broker)
            self.resume(broker)

    def add_broker(self) -> None:
        self.cluster.brokers.append(BROKERS + 1)
        self.resume(BROKERS + 1)
        self.cluster.command("partition", "balance")
        self.settle()

    def first_backup(self) -> None:
        store = self.cluster.directory / "store"
        store.mkdir()
        self.cluster.settings["tier.url"] = store
        self.rolling_restart()
        wait_for("a restore point", lambda: self.cluster.run("backup", "create", timeout_s=TIMEOUT_S).returncode == 0, TIMEOUT_S, 1)

    def run(self, operations: list[str]) -> None:
        if self.load.rate is None:
            time.sleep(HOUR_S / 4)
            self.load.rate = self.measure("saturated", lambda: time.sleep(HOUR_S))[0] / 2
        time.sleep(HOUR_S / 4)
        _, self.steady_p99, used = self.measure("steady", lambda: time.sleep(HOUR_S))
        self.spare = VOLUME_BYTES_PER_S - used
        for name in operations:
            self.measure(name, getattr(self, name))
        self.load.finish()
        print(f"all {self.load.sent.total()} records arrived once and in order")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="*", choices=OPERATIONS, default=OPERATIONS)
    parser.add_argument("--load", type=float, help="MiB/s; by default, half of what the cluster sustains")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the brokers")
    arguments = parser.parse_args()
    # Loop devices outlive a process that does not detach them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        settings = dict(pair.split("=", 1) for pair in arguments.set)
        Model(stack, settings, arguments.load and arguments.load * MIB).run(arguments.only)


if __name__ == "__main__":
    main()
