"""The measurements of `run store`, for which MinIO is behind a proxy that delays and counts requests."""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.common.benchmarks import Row, alternate, print_table
from tests.common.brokers import Cluster
from tests.common.processes import check, wait_for
from tests.common.stores import S3
from tests.integrations.store.faults import FaultyStore
from tests.integrations.store.lookups import (
    RECORDS_BEFORE,
    create_evicted_topic,
    empty_caches,
    offsets_for_time,
)
from tests.integrations.tier.clients import RECORD_BYTES, Reader, Writer

BINARY = Path(os.environ["TIMBERLINE"]).resolve()
TOPIC = "history"
SEGMENT_BYTES, POINT_BYTES = 31_000_000, 1_200_000
UNTIERED: Mapping[str, object] = {"segment.bytes": SEGMENT_BYTES}
TIERED: Mapping[str, object] = {**UNTIERED, "remote.storage.enable": "true", "local.retention.bytes": 0}
# The benchmark takes the restore points itself.
SETTINGS = {"log.housekeeping_interval": "1s", "storage.pool_bytes": "128MiB", "storage.journal_bytes": "16MiB", "backup.interval": "1d"}
TIMEOUT_S = 600

# This closes two segments.
REPLAY_POINTS = 54
REPLAY_LATENCIES_S, REPLAY_RATIO_MAX = (0.04, 0.1), 1.5
LOOKUP_PARTITIONS, LOOKUP_LATENCY_S = 500, 0.1

MONTH_S = 30 * 86_400
DEFAULT_INTERVAL_S, DEFAULT_DELETE_DELAY_S = 60, 3600
# A sample lasts a minute, which is one cycle of probes, and closes one segment.
SAMPLE_POINTS, POINT_S = 30, 2
CLEANUP_POINTS, CLEANUP_DELAY_S = 8, 4
# Every broker leads some, and therefore takes part in each restore point.
IDLE_PARTITIONS = 6
VERIFIED_PARTITIONS, BUSY_PARTITIONS, VERIFIED_POINTS = 1000, 50, 8
# With the defaults, a point is kept for a day and checked twice, and a topic keeps a week of records.
RETAINED_POINTS, CHECKS_PER_POINT, TOPIC_POINTS, VERIFY_INTERVAL_S = 1440, 2, 7 * 1440, 7200
SAMPLED_OBJECTS, PAGE_ROWS, LISTED_PER_REQUEST, VERIFICATION_DOLLARS_MAX = 256, 256, 1000, 5
# The prices of S3 Standard in dollars per thousand requests.
PRICES = {"put": 0.005, "get": 0.0004, "list": 0.005, "delete": 0.0}


class Deployment(NamedTuple):
    cluster: Cluster
    proxy: FaultyStore


class Sample(NamedTuple):
    requests: Counter[str]
    seconds: float


class Benchmark:
    def __init__(self, directory: Path, minio: S3) -> None:
        self.directory, self.minio = directory, minio

    @contextmanager
    def deployment(self, name: str, brokers: int, has_backup: bool, binary: Path = BINARY) -> Iterator[Deployment]:
        with FaultyStore(self.minio.port) as proxy:
            settings = self.minio.settings(name) | SETTINGS | {"tier.endpoint": proxy.endpoint, "backup.enable": str(has_backup).lower()}
            with closing(Cluster(self.directory / name, brokers, binary, settings, self.minio.credentials)) as cluster:
                cluster.start()
                yield Deployment(cluster, proxy)

    def replay(self, old_binary: Path | None) -> Iterator[Row]:
        def read(deployment: Deployment, writer: Writer, end: int, latency_s: float) -> tuple[float, int]:
            """Returns the seconds that a new consumer needs, and the GET requests for the topic's objects."""
            cluster, proxy = deployment
            proxy.latency_s = 0
            empty_caches(cluster)
            proxy.latency_s = latency_s
            proxy.calls.clear()
            start = time.monotonic()
            with closing(Reader(writer)) as reader:
                reader.read_to(TOPIC, [end])
                seconds = time.monotonic() - start
            downloaded = cluster.metric(1, "timberline_tier_downloaded_bytes_total")
            check(downloaded >= end * RECORD_BYTES, "records did not come from the store")
            return round(seconds, 2), sum(call.operation == "get" and "/topics/" in call.keys[0] for call in proxy.calls)

        variants = {"backup off": (False, BINARY), "backup on": (True, BINARY)}
        if old_binary:
            variants["evicted by the older binary"] = (True, old_binary)
        with ExitStack() as stack:
            readers: dict[str, Callable[[int, float], tuple[float, int]]] = {}
            tiers = []
            for name, (has_backup, binary) in variants.items():
                deployment = stack.enter_context(self.deployment(f"replay-{len(readers)}", 1, has_backup, binary))
                cluster = deployment.cluster
                cluster.create_topic(TOPIC, 1, TIERED)
                with closing(Writer(cluster, TOPIC, 1, 0)) as writer:
                    for _ in range(REPLAY_POINTS):
                        writer.write(POINT_BYTES)
                        if has_backup:
                            cluster.command("backup", "create")
                tiers.append(await_eviction(cluster, int(1.5 * SEGMENT_BYTES) // RECORD_BYTES))
                print(f"  {name}: {tiers[-1]['remote_segments']} objects", file=sys.stderr)
                cluster.binary = BINARY
                readers[name] = partial(read, deployment, writer)
            end = min(tier["local_start_offset"] for tier in tiers)
            for latency_s in REPLAY_LATENCIES_S:
                samplers: dict[str, Callable[[], tuple[float, int]]] = {
                    f"{name}, seconds and GETs": partial(reader, end, latency_s) for name, reader in readers.items()
                }
                results = [[median(values) for values in zip(*samples, strict=True)] for samples in alternate(1, samplers)]
                for index, (name, (seconds, gets)) in enumerate(zip(readers, results, strict=True)):
                    measure = f"Replay of {end * RECORD_BYTES / 1e6:.0f} MB at {latency_s * 1000:.0f} ms, {name}"
                    ratio, target = seconds / results[0][0], f"≤ {REPLAY_RATIO_MAX} ×" if index else "baseline"
                    yield Row(measure, f"{ratio:.2f} × ({seconds:.2f} s, {gets:.0f} GETs)", target, ratio <= REPLAY_RATIO_MAX)

    def lookups(self) -> Iterator[Row]:
        with self.deployment("lookups", 1, has_backup=False) as (cluster, proxy):
            time_ms = create_evicted_topic(cluster, TOPIC, LOOKUP_PARTITIONS)

            def look_up() -> tuple[float, int]:
                proxy.latency_s = 0
                empty_caches(cluster)
                proxy.latency_s = LOOKUP_LATENCY_S
                proxy.calls.clear()
                start = time.monotonic()
                found = offsets_for_time(cluster, TOPIC, LOOKUP_PARTITIONS, time_ms)
                check(found == [RECORDS_BEFORE] * LOOKUP_PARTITIONS, f"the lookup returned {found}")
                return round(time.monotonic() - start, 2), sum(call.operation == "get" for call in proxy.calls)

            (samples,) = alternate(1, {"lookups, seconds and GETs": look_up})
        seconds, gets = (median(values) for values in zip(*samples, strict=True))
        measure = f"Lookup by time in {LOOKUP_PARTITIONS} evicted partitions at {LOOKUP_LATENCY_S * 1000:.0f} ms"
        yield Row(measure, f"{seconds:.1f} s, {gets:.0f} GETs", "succeeds", True)

    def verification(self) -> Iterator[Row]:
        """Counts the GETs of a round that checks new points. Listings and the pages of manifests are calculated for a week of records."""
        with self.deployment("verification", 3, has_backup=True) as (cluster, proxy):
            for topic, partitions in ("slow", VERIFIED_PARTITIONS - BUSY_PARTITIONS), (TOPIC, BUSY_PARTITIONS):
                cluster.create_topic(topic, partitions, {}, replicas=1)
            slow = Writer(cluster, "slow", VERIFIED_PARTITIONS - BUSY_PARTITIONS, 0)
            with closing(slow), closing(Writer(cluster, TOPIC, BUSY_PARTITIONS, 0)) as busy:
                for _ in range(VERIFIED_POINTS):
                    slow.write(slow.partitions * RECORD_BYTES)
                    busy.write(BUSY_PARTITIONS * POINT_BYTES)
                    cluster.command("backup", "create", timeout_s=TIMEOUT_S)

            def unverified() -> int:
                return sum(not point.get("verified_ms") for point in cluster.query("backup", "list")["points"])

            check(unverified() >= VERIFIED_POINTS, "a round has run too early")
            # The restart begins a round. Its own requests are counted too, so the result is an upper bound.
            cluster.settings |= {"backup.verify_interval": "30s"}
            proxy.calls.clear()
            empty_caches(cluster)
            wait_for("the verification", lambda: not unverified(), TIMEOUT_S)
            gets = [call.keys[0] for call in proxy.calls if call.operation == "get"]
        sampled = [key for key in gets if key.endswith(".seg")]
        per_point = (len(gets) - len(sampled)) / VERIFIED_POINTS
        per_round = len(sampled) / len(set(sampled)) * SAMPLED_OBJECTS + BUSY_PARTITIONS * TOPIC_POINTS / PAGE_ROWS
        objects = BUSY_PARTITIONS * (TOPIC_POINTS + RETAINED_POINTS) + 5 * RETAINED_POINTS
        rounds, lists = MONTH_S / VERIFY_INTERVAL_S, objects / LISTED_PER_REQUEST
        monthly_gets = per_point * CHECKS_PER_POINT * MONTH_S / DEFAULT_INTERVAL_S + per_round * rounds
        cost = (monthly_gets * PRICES["get"] + lists * rounds * PRICES["list"]) / 1000
        result = f"${cost:.2f} ({per_point:.0f} GETs per check of a point; {per_round:.0f} GETs and {lists:.0f} LISTs per round)"
        measure = f"A month of verification for {VERIFIED_PARTITIONS} partitions, of which {BUSY_PARTITIONS} are busy"
        yield Row(measure, result, f"≤ ${VERIFICATION_DOLLARS_MAX}", cost <= VERIFICATION_DOLLARS_MAX)

    def count_requests(self, name: str, has_backup: bool, config: Mapping[str, object] | None) -> tuple[Sample, Sample]:
        """Returns a sample with the default `tier.delete_delay`, in which nothing is deleted, and a sample with a short one."""
        with self.deployment(name, 3, has_backup) as (cluster, proxy), ExitStack() as stack:
            cluster.create_topic("idle", IDLE_PARTITIONS, {})
            with closing(Writer(cluster, "idle", IDLE_PARTITIONS, 0)) as idle:
                idle.write(IDLE_PARTITIONS * RECORD_BYTES)
            writer = None
            if config:
                cluster.create_topic(TOPIC, 1, config)
                writer = stack.enter_context(closing(Writer(cluster, TOPIC, 1, 0)))

            def sample(points: int) -> Sample:
                proxy.calls.clear()
                start = time.monotonic()
                for _ in range(points):
                    due = time.monotonic() + POINT_S
                    if writer:
                        writer.write(POINT_BYTES)
                    if has_backup:
                        cluster.command("backup", "create")
                    time.sleep(max(0, due - time.monotonic()))
                return Sample(Counter(call.operation for call in proxy.calls), time.monotonic() - start)

            sample(3)
            regular = sample(SAMPLE_POINTS)
            cluster.settings |= {"tier.delete_delay": f"{CLEANUP_DELAY_S}s", "backup.retention": f"{CLEANUP_DELAY_S}s"}
            empty_caches(cluster)
            sample(CLEANUP_POINTS)
            return regular, sample(CLEANUP_POINTS)

    def requests(self) -> None:
        """Scales probes by time, the other PUTs and GETs by restore points, and LISTs and DELETEs by `tier.delete_delay`.

        Reads that precede deletions are not included. With the default delay, expired points are deleted three times as often per delay
        as in the sample, so their LISTs are underestimated.
        """
        loads = {
            "Idle, backup off": (False, None),
            "Idle": (True, None),
            "One busy partition, not tiered": (True, UNTIERED),
            "One busy partition, tiered": (True, TIERED),
        }
        with ThreadPoolExecutor(len(loads)) as pool:
            futures = [pool.submit(self.count_requests, f"requests-{index}", *load) for index, load in enumerate(loads.values())]
        samples = [future.result() for future in futures]
        for name, (regular, cleanup) in zip(loads, samples, strict=True):
            print(f"  {name}: {regular}, with deletions {cleanup}", file=sys.stderr)
        probes = samples[0][0]
        print(f"Three brokers with {IDLE_PARTITIONS} idle partitions. A busy partition gets {POINT_BYTES / 1e6} MB a minute.\n")
        print("| Load | PUTs per point | GETs per point | PUTs a month | GETs a month | LISTs a month | DELETEs a month | Cost a month |")
        print("|---" * 8 + "|")
        for name, (regular, cleanup) in zip(loads, samples, strict=True):
            per_point, monthly = {}, {}
            for operation in ("put", "get"):
                probe_rate = probes.requests[operation] / probes.seconds
                per_point[operation] = max(0, regular.requests[operation] - probe_rate * regular.seconds) / SAMPLE_POINTS
                monthly[operation] = (probe_rate + per_point[operation] / DEFAULT_INTERVAL_S) * MONTH_S
            for operation in ("list", "delete"):
                monthly[operation] = cleanup.requests[operation] / cleanup.seconds * CLEANUP_DELAY_S / DEFAULT_DELETE_DELAY_S * MONTH_S
            cost = sum(count * PRICES[operation] / 1000 for operation, count in monthly.items())
            cells = [*(f"{count:.1f}" for count in per_point.values()), *(f"{round(count, -2):,.0f}" for count in monthly.values())]
            print(f"| {name} | {' | '.join(cells)} | ${cost:.2f} |")


def await_eviction(cluster: Cluster, offset: int) -> dict[str, int]:
    """Waits until `offset` is evicted, and returns the partition's tier status."""

    def poll() -> dict[str, int] | None:
        tier = cluster.partitions(TOPIC)[0]["tier"]
        return dict(tier) if tier and tier["local_start_offset"] > offset else None

    return wait_for("eviction", poll, TIMEOUT_S, 0.5)


def main() -> None:
    names = ["replay", "lookups", "verification", "requests"]
    parser = argparse.ArgumentParser(prog="benches/tier/run store")
    parser.add_argument("--old-binary", type=Path, help="also replay the small objects that this binary evicts without merging them")
    parser.add_argument("measures", nargs="*", metavar="MEASURE", help=", ".join(names))
    options = parser.parse_args()
    if unknown := set(options.measures) - set(names):
        parser.error(f"unknown measures: {', '.join(sorted(unknown))}")
    if options.old_binary and not os.access(options.old_binary, os.X_OK):
        parser.error(f"{options.old_binary} is not executable")
    selected = options.measures or names

    def timings(benchmark: Benchmark) -> Iterator[Row]:
        if "replay" in selected:
            yield from benchmark.replay(options.old_binary and options.old_binary.resolve())
        if "lookups" in selected:
            yield from benchmark.lookups()
        if "verification" in selected:
            yield from benchmark.verification()

    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="tier-bench-", dir=os.environ.get("BENCH_DIR")) as directory:
        minio = S3(Path(directory) / "store")
        try:
            minio.start()
            benchmark = Benchmark(Path(directory), minio)
            if set(selected) - {"requests"}:
                print_table(timings(benchmark))
                print()
            if "requests" in selected:
                benchmark.requests()
        finally:
            minio.kill()


if __name__ == "__main__":
    main()
