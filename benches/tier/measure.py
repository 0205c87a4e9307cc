"""The measurements of `run`. Progress and individual samples go to standard error, and the table to standard output."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from tests.common.benchmarks import Row, alternate, print_table
from tests.common.brokers import Cluster, disk_usage
from tests.common.processes import check, environment, wait_for
from tests.common.stores import ACCESS_KEY, BUCKET, S3, SECRET_KEY, Object

BINARY = Path(os.environ["TIMBERLINE"]).resolve()
MIB = 1 << 20
RECORD_BYTES = 1024
TOPIC, PREFIX = "history", "bench"
FULL_SIZE = 10**10
RANGE_BYTES, PARALLEL_RANGES = 8 * MIB, 2
PRODUCE_RATE = 20 * 10**6
READERS = 100
TIMEOUT_S = 600
GETS = 'timberline_tier_requests_total{operation="get"}'


def memory(cluster: Cluster, field: str = "RssAnon") -> int:
    """Returns broker 1's memory in bytes. Unlike VmRSS, RssAnon excludes mapped files, which the kernel can reclaim."""
    status = Path(f"/proc/{cluster.processes[1].pid}/status").read_text()
    return int(status.partition(field + ":")[2].split()[0]) * 1024


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])


def fetch(cluster: Cluster, offset: int) -> int | None:
    """Returns the offset after the fetched records, or None if the response was empty."""
    fetched = cluster.fetch(1, TOPIC, offset)
    return fetched.next_offset if fetched.next_offset > offset else None


class Benchmark:
    def __init__(self, directory: Path, store: S3, size: int) -> None:
        self.directory, self.store, self.size = directory, store, size
        self.segment_bytes = max(MIB, size // 160)
        self.sample_s = max(5, 15 * min(1, size / FULL_SIZE))

    @contextmanager
    def cluster(self, name: str, brokers: int) -> Iterator[Cluster]:
        settings = self.store.settings(PREFIX) | {"log.housekeeping_interval": "1s", "storage.pool_bytes": "512MiB"}
        # Backup would add requests, and upload the untiered topic of the comparison.
        settings["backup.enable"] = "false"
        cluster = Cluster(self.directory / name, brokers, BINARY, settings, self.store.credentials)
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.close()
            shutil.rmtree(cluster.directory)

    def fill(self, cluster: Cluster, remote_bytes: int, local_bytes: int, segment_bytes: int) -> None:
        """Creates a topic with one replica, on broker 1, and about the given sizes."""
        # Whole segments are evicted, so on average half a segment more than the limit stays local.
        retention = local_bytes - segment_bytes // 2
        config = {"remote.storage.enable": "true", "segment.bytes": segment_bytes, "local.retention.bytes": retention}
        cluster.create_topic(TOPIC, 1, config, replicas=1)
        if cluster.partitions(TOPIC)[0]["replicas"] != [1]:
            cluster.command("partition", "move", TOPIC, 0, "--to", 1, "--wait")
        records = (remote_bytes + segment_bytes // 2) // RECORD_BYTES
        cluster.command("bench", "produce", TOPIC, "-n", records, "-s", RECORD_BYTES, timeout_s=TIMEOUT_S)
        cluster.await_uploads(TOPIC, TIMEOUT_S)
        wait_for("eviction", lambda: cluster.local_bytes(1, TOPIC) <= retention + 2 * segment_bytes, TIMEOUT_S, 1)
        os.sync()

    def empty_cache(self, cluster: Cluster) -> None:
        cluster.stop(1)
        cluster.start()
        os.sync()

    def download(self, objects: list[Object], is_ranged: bool) -> float:
        """Returns the MB/s of one curl process that reuses its connections and discards the data."""
        requests = []
        for entry in objects:
            request = (
                f'url = "{self.store.endpoint}/{BUCKET}/{entry.key}"\noutput = "/dev/null"\nfail\naws-sigv4 = "aws:amz:us-east-1:s3"\n'
                f'user = "{ACCESS_KEY}:{SECRET_KEY}"\nheader = "x-amz-content-sha256: UNSIGNED-PAYLOAD"\n'
                'write-out = "%{size_download} "\n'
            )
            ranges = [f'range = "{start}-{start + RANGE_BYTES - 1}"\n' for start in range(0, entry.size, RANGE_BYTES)]
            requests += [request + option for option in (ranges if is_ranged else [""])]
        parallel = ["--parallel", "--parallel-immediate", "--parallel-max", str(PARALLEL_RANGES)] if is_ranged else []
        command = ["curl", "--disable", "--no-progress-meter", *parallel, "--config", "-"]
        start = time.monotonic()
        sizes = subprocess.check_output(command, input="next\n".join(requests), text=True, env=environment({}))
        seconds, size = time.monotonic() - start, sum(map(int, sizes.split()))
        check(size == sum(entry.size for entry in objects), f"curl downloaded only {size} bytes")
        return round(size / seconds / 1e6, 1)

    def read(self, cluster: Cluster) -> Iterator[Row]:
        segments = [entry for entry in self.store.objects(cluster.topic_prefix(PREFIX, TOPIC)) if entry.key.endswith(".seg")]
        objects = segments[: len(segments) // 5]
        records = cluster.partitions(TOPIC)[0]["tier"]["uploaded_offset"] * len(objects) // len(segments)

        def consume() -> float:
            self.empty_cache(cluster)
            result = cluster.query("bench", "consume", TOPIC, "-n", records, "--consumers", 1, timeout_s=TIMEOUT_S)
            check(cluster.metric(1, "timberline_tier_downloaded_bytes_total") >= result["bytes"], "records did not come from the store")
            return round(float(result["mb_per_second"]), 1)

        samplers: dict[str, Callable[[], float]] = {
            "tier, MB/s": consume,
            "ranged GETs, MB/s": partial(self.download, objects, True),
            "streaming GET, MB/s": partial(self.download, objects, False),
        }
        tier, ranged, streaming = map(median, alternate(2, samplers))
        ratio = tier / max(ranged, streaming)
        result = f"{ratio:.2f} × ({tier:.0f} MB/s; ranged GETs {ranged:.0f}, streaming GET {streaming:.0f})"
        yield Row("Sequential read, against plain GETs", result, "≥ 0.6 ×", ratio >= 0.6)

    def first_record(self, cluster: Cluster) -> Iterator[Row]:
        """Counts the GETs for one fetch, including any read-ahead that it starts. The health probe may add one to a sample."""
        self.empty_cache(cluster)
        end = cluster.partitions(TOPIC)[0]["tier"]["local_start_offset"]

        def sample(offset: int) -> tuple[float, float]:
            before, start = cluster.metric(1, GETS), time.monotonic()
            wait_for("a record", lambda: fetch(cluster, offset), interval_s=0)
            milliseconds = round((time.monotonic() - start) * 1000, 1)
            time.sleep(0.3)
            return cluster.metric(1, GETS) - before, milliseconds

        # Reading every second position loads the manifest's pages. Descending offsets keep read-ahead away from later samples.
        offsets = [end * position // 15 for position in range(14, -1, -1)]
        for offset in offsets[::2]:
            sample(offset)
        samples = [sample(offset) for offset in offsets[1::2]]
        print(f"  requests and ms: {samples}", file=sys.stderr)
        requests, milliseconds = (median(values) for values in zip(*samples, strict=True))
        result = f"{requests:.0f} requests ({milliseconds:.0f} ms)"
        yield Row("First record of an uncached segment", result, "≤ 3 requests", requests <= 3)

    def readers(self, cluster: Cluster) -> Iterator[Row]:
        limit = max(64 * MIB, self.size // 40)
        cluster.settings["tier.cache"] = f"{limit}B"
        self.empty_cache(cluster)
        end = cluster.partitions(TOPIC)[0]["tier"]["local_start_offset"]
        idle, idle_resident = memory(cluster), memory(cluster, "VmRSS")
        start = time.monotonic()

        def read_from(offset: int) -> int:
            records = 0
            while time.monotonic() < start + self.sample_s:
                fetched = cluster.fetch(1, TOPIC, offset)
                check(not fetched.error, f"a fetch failed with error {fetched.error}")
                records += fetched.next_offset - offset
                offset = fetched.next_offset if fetched.next_offset < end else 0
            return records

        cache = peak = 0
        with ThreadPoolExecutor(READERS) as pool:
            futures = [pool.submit(read_from, end * reader // READERS) for reader in range(READERS)]
            while not all(future.done() for future in futures):
                reported = int(cluster.metric(1, "timberline_tier_cache_bytes"))
                cache = max(cache, reported, disk_usage(cluster.data_dir(1) / "tier-cache"))
                peak = max(peak, memory(cluster))
                time.sleep(0.1)
        sizes = [future.result() * RECORD_BYTES for future in futures]
        rate = sum(sizes) / (time.monotonic() - start) / 1e6
        amplification = cluster.metric(1, "timberline_tier_downloaded_bytes_total") / max(1, sum(sizes))
        added, added_resident = (peak - idle) / MIB, (memory(cluster, "VmHWM") - idle_resident) / MIB
        del cluster.settings["tier.cache"]

        name = f"{READERS} readers"
        yield Row(f"{name}: largest cache size", f"{cache / MIB:.0f} MiB", f"≤ {limit / MIB:.0f} MiB", cache <= limit)
        yield Row(f"{name}: added memory", f"{added:.0f} MiB ({added_resident:.0f} with mapped files)", "≤ 256 MiB", added <= 256)
        result = f"{min(sizes) / 1e6:.1f} MB (together {rate:.0f} MB/s; downloaded {amplification:.1f} × the bytes read)"
        yield Row(f"{name}: slowest reader", result, "> 0", min(sizes) > 0)

    def replica(self, cluster: Cluster) -> Iterator[Row]:
        remote, local = cluster.partitions(TOPIC)[0]["tier"]["remote_bytes"], cluster.local_bytes(1, TOPIC)
        before, start = loopback_bytes(), time.monotonic()
        cluster.command("partition", "move", TOPIC, 0, "--to", "1,2", "--wait", timeout_s=TIMEOUT_S)
        wait_for("the new replica", lambda: 2 in cluster.partitions(TOPIC)[0]["in_sync"])
        transferred, seconds = loopback_bytes() - before, time.monotonic() - start
        limit = self.size * 0.06
        name = f"New replica, {remote / 1e6:.0f} MB remote and {local / 1e6:.0f} MB local"
        yield Row(name, f"{transferred / 1e6:.0f} MB in {seconds:.1f} s", f"≤ {limit / 1e6:.0f} MB", transferred <= limit)

    def latency(self) -> Iterator[Row]:
        # At least three uploads fall into each sample. Both topics remove local segments at the same size.
        segment_bytes = min(self.segment_bytes, int(PRODUCE_RATE * self.sample_s / 4))
        rate = PRODUCE_RATE // RECORD_BYTES
        with self.cluster("latency", 3) as cluster:
            common = {"segment.bytes": segment_bytes}
            cluster.create_topic("local", 1, common | {"retention.bytes": segment_bytes})
            cluster.create_topic("tiered", 1, common | {"local.retention.bytes": segment_bytes, "remote.storage.enable": "true"})

            def produce(topic: str) -> float:
                os.sync()
                uploaded = cluster.total("timberline_tier_uploaded_bytes_total")
                result = cluster.query("bench", "produce", topic, "-n", int(rate * self.sample_s), "-s", RECORD_BYTES, "--rate", rate)
                if topic == "tiered":
                    check(cluster.total("timberline_tier_uploaded_bytes_total") > uploaded, "nothing was uploaded during the sample")
                    cluster.await_uploads(topic)
                return float(result["latency_ms"]["p99"])

            samplers = {f"{topic}, p99 in ms": partial(produce, topic) for topic in ("tiered", "local")}
            tiered, local = map(median, alternate(1, samplers))
        result = f"{tiered / local:.2f} × ({tiered:.1f} ms against {local:.1f})"
        yield Row("Produce p99 at 20 MB/s during uploads", result, "≤ 2 ×", tiered <= 2 * local)

    def startup(self) -> Iterator[Row]:
        def start(cluster: Cluster, last_offset: int) -> tuple[float, float]:
            """Returns the milliseconds until the newest record is readable, and the MiB in use after a read from the store."""
            os.sync()
            begin = time.monotonic()
            cluster.launch(1)
            wait_for("the newest record", lambda: fetch(cluster, last_offset), interval_s=0.002)
            milliseconds = (time.monotonic() - begin) * 1000
            wait_for("the oldest record", lambda: fetch(cluster, 0))
            time.sleep(1)
            used = memory(cluster) / MIB
            cluster.stop(1)
            return round(milliseconds, 1), round(used, 1)

        samplers, counts = {}, []
        with ExitStack() as stack:
            for factor in (10, 1):
                cluster = stack.enter_context(self.cluster(f"startup-{factor}", 1))
                self.fill(cluster, factor * max(10 * MIB, self.size // 100), 4 * MIB, MIB)
                (partition,) = cluster.partitions(TOPIC)
                counts.append(partition["tier"]["remote_segments"])
                samplers[f"{counts[-1]} segments, ms and MiB"] = partial(start, cluster, partition["high_watermark"] - 1)
                cluster.stop(1)
            samples = alternate(3, samplers)
        for index, (name, unit) in enumerate((("Start time", "ms"), ("Memory", "MiB"))):
            many, few = (median(sample[index] for sample in side) for side in samples)
            result = f"{many / few:.2f} × ({many:.0f} {unit} against {few:.0f})"
            yield Row(f"{name}, {counts[0]} against {counts[1]} remote segments", result, "≤ 1.2 ×", many <= 1.2 * few)

    def run(self, names: list[str]) -> Iterator[Row]:
        started = time.monotonic()

        def is_selected(name: str) -> bool:
            if name in names:
                print(f"{time.monotonic() - started:.0f} s: {name}", file=sys.stderr)
            return name in names

        # `replica` is last, because the others need broker 1 to have the only replica.
        on_history = {"read": self.read, "first-record": self.first_record, "readers": self.readers, "replica": self.replica}
        if on_history.keys() & names:
            with self.cluster("history", 3) as cluster:
                self.fill(cluster, self.size, self.size // 20, self.segment_bytes)
                for name, measure in on_history.items():
                    if is_selected(name):
                        yield from measure(cluster)
        if is_selected("latency"):
            yield from self.latency()
        if is_selected("startup"):
            yield from self.startup()


def main() -> None:
    names = ["read", "first-record", "readers", "replica", "latency", "startup"]
    parser = argparse.ArgumentParser(prog="benches/tier/run")
    parser.add_argument("--megabytes", type=int, default=FULL_SIZE // 10**6, help="the remote size, at least 200")
    parser.add_argument("measures", nargs="*", metavar="MEASURE", help=", ".join(names))
    options = parser.parse_args()
    if unknown := set(options.measures) - set(names):
        parser.error(f"unknown measures: {', '.join(sorted(unknown))}")
    if options.megabytes < 200:
        parser.error("--megabytes must be at least 200")

    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="tier-bench-", dir=os.environ.get("BENCH_DIR")) as directory:
        store = S3(Path(directory) / "store")
        try:
            store.start()
            print_table(Benchmark(Path(directory), store, options.megabytes * 10**6).run(options.measures or names))
        finally:
            store.kill()


if __name__ == "__main__":
    main()
