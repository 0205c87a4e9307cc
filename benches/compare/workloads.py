"""The measured workloads, in groups that can be selected."""

import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from report import CPU, THROUGHPUT, Sample, Samples
from systems import KAFKA, ROOT, Cluster, bytes_read_from_disk, output

from tests.common.volumes import Volume

HERE = Path(__file__).resolve().parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
BINARY = Path(os.environ.get("TIMBERLINE", TARGET / "release/timberline"))
RECORD_BYTES = 1024
PACED = ("-topic", "live", "-rate", 10_000)
SMALL_BATCH_BYTES = 16_384
# franz-go has up to four requests in flight, each with one batch for each partition.
IN_FLIGHT = 4
LARGE_BYTES_PER_SYNC = 8 << 20
# What a consumer of three partitions gets in one response.
FETCH_BYTES = 3 << 20
LATENCIES = {
    "p50_ms": "Acknowledgement, median, ms",
    "p99_ms": "Acknowledgement, p99, ms",
    "end_to_end_p50_ms": "End to end, median, ms",
    "end_to_end_p99_ms": "End to end, p99, ms",
}


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass
class Load:
    cluster: Cluster
    work: Path
    seconds: int
    volumes: list[Volume]
    # The number of records in the last measurement.
    records: int = 0

    def go(self, *options: object) -> list[object]:
        """Returns a command of the Go load generator. Of repeated options, the last applies."""
        target = ["-brokers", self.cluster.address] if self.cluster.address else ["-bare", self.cluster.directories[0]]
        return [self.work / "load", *target, "-for", f"{self.seconds}s", *options]

    def create(self, topic: str, partitions: int = 12) -> None:
        settings = ("-replicas", len(self.cluster.pids), f"-cached={self.cluster.caches_writes}")
        output(*self.go("-topic", topic, "-create", partitions, *settings))

    def warm_up(self) -> None:
        self.create("live")
        self.create("load")
        # The JVM compiles frequently called code, so most of the warm-up is small requests.
        output(*self.go(*PACED, "-for", f"{min(self.seconds, 12) * len(self.cluster.pids) or 1}s"))
        if self.cluster.address:
            for options in (("-batch", SMALL_BATCH_BYTES), (), ("-consume", 10**9)):
                output(*self.go(*options, "-for", "2s"))
        os.sync()

    def device_counters(self) -> list[int]:
        """Returns the bytes and the operations of all volumes, once nothing is left in the page cache to write."""
        for volume in self.volumes:
            output("sync", "-f", volume.path)
        counters = [volume.counters() for volume in self.volumes]
        return [sum(each.read + each.written for each in counters), sum(each.operations for each in counters)]

    def measure(self, *command: object) -> Sample:
        device_before, began = self.device_counters(), time.monotonic()
        generator_before = children_cpu_seconds()
        with subprocess.Popen([str(word) for word in command], stdout=subprocess.PIPE, text=True) as generator:
            assert generator.stdout
            generator.stdout.readline()
            before = self.cluster.cpu_seconds()
            line = generator.stdout.readline()
            cpu_s = self.cluster.cpu_seconds() - before
        if generator.returncode:
            sys.exit(f"{command[0]} exited with status {generator.returncode}")
        if not self.cluster.pids:
            cpu_s = children_cpu_seconds() - generator_before
        result = json.loads(line)
        self.records = int(result["records"])
        if not self.records:
            sys.exit(f"{command[0]} handled no records")
        sample = {name: result[key] for key, name in LATENCIES.items() if key in result} or {THROUGHPUT: result["mb_per_second"]}
        if self.volumes:
            ended, replicas = time.monotonic(), len(self.cluster.directories)
            device_bytes, operations = ((now - then) / replicas for now, then in zip(self.device_counters(), device_before, strict=True))
            elapsed = time.monotonic() - began
            if THROUGHPUT in sample:
                sample[THROUGHPUT] *= (ended - began) / elapsed
            sample["Device bytes per byte"] = device_bytes / result.get("bytes", self.records * RECORD_BYTES)
            sample["Device operations per second"] = operations / elapsed
        return sample | {CPU: cpu_s * 1e6 / self.records}

    def evict(self) -> None:
        self.cluster.evict()
        # A broker that was restarted has its leaders again when this ends.
        output(*self.go(*PACED, "-for", "1s"))


def latency(load: Load) -> Samples:
    yield "10,000 records/s", load.measure(*load.go(*PACED))


def write_large(load: Load, topic: str) -> Sample:
    load.create(topic)
    return load.measure(*load.go("-topic", topic, *(() if load.cluster.address else ("-batch", LARGE_BYTES_PER_SYNC))))


def read_cold(load: Load, command: list[object]) -> Sample:
    before = bytes_read_from_disk()
    sample = load.measure(*command)
    if bytes_read_from_disk() - before < 0.9 * load.records * RECORD_BYTES:
        sys.exit("the cold read did not come from the disk; BENCH_DIR must not be in memory")
    return sample


def cold(load: Load) -> Samples:
    yield "1 MB batches", write_large(load, "cold")
    read = load.go("-topic", "cold", "-readers", 4, "-batch", FETCH_BYTES)
    # The JVM needs tens of thousands of fetches to compile their code.
    deadline = time.monotonic() + (2 * load.seconds if load.cluster.address else 0)
    while time.monotonic() < deadline:
        output(*read, "-topic", "live", "-batch", 1, "-for", "2s")
        output(*read, "-for", "1s")
    load.evict()
    yield "cold read, four readers", read_cold(load, read)


def large(load: Load) -> Samples:
    yield "1 MB batches", write_large(load, "large")
    if load.volumes:
        return
    read = load.go("-topic", "large", "-consume", load.records)
    yield "10,000 records/s after heavy writes", load.measure(*load.go(*PACED))
    yield "warm read", load.measure(*read)

    load.evict()
    began = time.monotonic()
    yield "cold read", read_cold(load, read)
    read_s = time.monotonic() - began

    # The replay shares the machine, so it lasts at least about as long as the cold read did.
    load.evict()
    with subprocess.Popen([str(word) for word in read], stdout=subprocess.DEVNULL) as replay:
        sample = load.measure(*load.go(*PACED, "-for", f"{read_s:.3f}s"))
        if replay.poll():
            sys.exit(f"the replay exited with status {replay.returncode}")
        replay.terminate()
    yield "10,000 records/s during a replay", {name: value for name, value in sample.items() if name in LATENCIES.values()}


def small(load: Load) -> Samples:
    batch, is_bare = ("-batch", SMALL_BATCH_BYTES), not load.cluster.address
    # Headers leave room for 15 records in a batch.
    in_flight = ("-batch", IN_FLIGHT * (SMALL_BATCH_BYTES - RECORD_BYTES), "-files", 12)
    yield "16 KiB batches", load.measure(*load.go(*(in_flight if is_bare else batch)))
    load.create("single", 1)
    single = ("-topic", "live", "-overlap", IN_FLIGHT) if is_bare else ("-topic", "single")
    yield "16 KiB, one partition", load.measure(*load.go(*batch, *single))


def keyed(load: Load) -> Samples:
    if not load.cluster.address:
        return
    load.create("keyed", 300)
    command = load.go("-topic", "keyed", "-batch", SMALL_BATCH_BYTES, "-clients", 20)
    output(*command, "-records", 1000)
    yield "20 producers, 300 partitions", load.measure(*command)


def clients(load: Load) -> Samples:
    cluster, work = load.cluster, load.work
    if len(cluster.pids) != 1:
        return
    java = ["java", "-cp", f"{output(KAFKA, 'classpath')}:{work}", "Load"]
    python = [TARGET / "kafka/librdkafka/bin/python", HERE / "load.py"]
    for name, client in (("Java defaults", java), ("librdkafka defaults", python)):
        os.sync()
        yield name, load.measure(*client, cluster.address, "load", load.seconds)


def partitions(load: Load) -> Samples:
    if not load.cluster.pids:
        return
    for count in (30, 10_000):
        load.create(f"p{count}", count)
        command = load.go("-topic", f"p{count}")
        output(*command, "-for", f"{min(load.seconds, 2 + count // 1000)}s")
        os.sync()
        yield f"{count:,} partitions, 1 MB batches", load.measure(*command)


GROUPS: dict[str, Callable[[Load], Samples]] = {group.__name__: group for group in (latency, large, small, keyed, cold, clients, partitions)}
