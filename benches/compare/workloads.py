"""The measured workloads, in groups that can be selected."""

import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from report import THROUGHPUT
from systems import KAFKA, ROOT, Cluster, bytes_read_from_disk, output

HERE = Path(__file__).resolve().parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
BINARY = Path(os.environ.get("TIMBERLINE", TARGET / "release/timberline"))
RECORD_BYTES = 1024
GRPC_RECORDS_PER_S = 300_000
PACED = ("-topic", "live", "-rate", 10_000)
SMALL_BATCH_BYTES = 16_384
# Kafka's clients have up to five requests in flight, each with one batch for each of the 12 partitions.
SMALL_BYTES_IN_FLIGHT = 5 * 12 * SMALL_BATCH_BYTES
LARGE_BYTES_PER_SYNC = 8 << 20
LATENCIES = {
    "p50_ms": "Acknowledgement, median, ms",
    "p99_ms": "Acknowledgement, p99, ms",
    "end_to_end_p50_ms": "End to end, median, ms",
    "end_to_end_p99_ms": "End to end, p99, ms",
}

Sample = dict[str, float]
Samples = Iterator[tuple[str, Sample]]


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass
class Load:
    cluster: Cluster
    work: Path
    seconds: int
    # The number of records in the last measurement.
    records: int = 0

    def go(self, *options: object) -> list[object]:
        """Returns a command of the Go load generator. Of repeated options, the last applies."""
        target = ["-brokers", self.cluster.address] if self.cluster.address else ["-bare", self.cluster.directory]
        return [self.work / "load", *target, "-for", f"{self.seconds}s", *options]

    def create(self, topic: str, partitions: int = 12) -> None:
        output(*self.go("-topic", topic, "-create", partitions, "-replicas", len(self.cluster.pids)))

    def warm_up(self) -> None:
        self.create("live")
        self.create("load")
        # The JVM compiles frequently called code, so most of the warm-up is small requests.
        output(*self.go(*PACED, "-for", f"{min(self.seconds, 12) * len(self.cluster.pids) or 1}s"))
        if self.cluster.address:
            for options in (("-batch", SMALL_BATCH_BYTES), (), ("-consume", 10**9)):
                output(*self.go(*options, "-for", "2s"))
        os.sync()

    def measure(self, *command: object) -> Sample:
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
        return sample | {"Broker CPU per record, µs": cpu_s * 1e6 / self.records}

    def evict(self) -> None:
        self.cluster.evict()
        # A broker that was restarted has its leaders again when this ends.
        output(*self.go(*PACED, "-for", "1s"))


def latency(load: Load) -> Samples:
    yield "10,000 records/s", load.measure(*load.go(*PACED))


def large(load: Load) -> Samples:
    load.create("large")
    batch = () if load.cluster.address else ("-batch", LARGE_BYTES_PER_SYNC)
    yield "1 MB batches", load.measure(*load.go("-topic", "large", *batch))
    read = load.go("-topic", "large", "-consume", load.records)
    yield "10,000 records/s after heavy writes", load.measure(*load.go(*PACED))
    yield "warm read", load.measure(*read)

    load.evict()
    before, began = bytes_read_from_disk(), time.monotonic()
    sample = load.measure(*read)
    read_s = time.monotonic() - began
    if bytes_read_from_disk() - before < 0.9 * load.records * RECORD_BYTES:
        sys.exit("the cold read did not come from the disk; BENCH_DIR must not be in memory")
    yield "cold read", sample

    # The replay shares the machine, so it lasts at least about as long as the cold read did.
    load.evict()
    with subprocess.Popen([str(word) for word in read], stdout=subprocess.DEVNULL) as replay:
        sample = load.measure(*load.go(*PACED, "-for", f"{read_s:.3f}s"))
        if replay.poll():
            sys.exit(f"the replay exited with status {replay.returncode}")
        replay.terminate()
    yield "10,000 records/s during a replay", {name: value for name, value in sample.items() if name in LATENCIES.values()}


def small(load: Load) -> Samples:
    yield "16 KiB batches", load.measure(*load.go("-batch", SMALL_BATCH_BYTES if load.cluster.address else SMALL_BYTES_IN_FLIGHT))


def clients(load: Load) -> Samples:
    cluster, work = load.cluster, load.work
    if len(cluster.pids) != 1:
        return
    tls = load.go("-brokers", cluster.tls_address, "-ca", work / "certificates/ca.pem")
    output(*tls, "-for", "3s")
    yield "TLS", load.measure(*tls)
    java = ["java", "-cp", f"{output(KAFKA, 'classpath')}:{work}", "Load"]
    python = [TARGET / "kafka/librdkafka/bin/python", HERE / "load.py"]
    for name, client in (("Java defaults", java), ("librdkafka defaults", python)):
        os.sync()
        yield name, load.measure(*client, cluster.address, "load", load.seconds)


def shapes(load: Load) -> Samples:
    if len(load.cluster.pids) != 1:
        return
    yield "100-byte records", load.measure(*load.go("-size", 100))
    load.create("wide", 1000)
    wide = load.go("-topic", "wide", "-batch", SMALL_BATCH_BYTES)
    output(*wide, "-for", "2s")
    os.sync()
    yield "1,000 partitions", load.measure(*wide)


def partitions(load: Load) -> Samples:
    if not load.cluster.pids:
        return
    for count in (30, 10_000):
        load.create(f"p{count}", count)
        command = load.go("-topic", f"p{count}")
        output(*command, "-for", f"{min(load.seconds, 2 + count // 1000)}s")
        os.sync()
        yield f"{count:,} partitions, 1 MB batches", load.measure(*command)


def grpc(load: Load) -> Samples:
    if not load.cluster.grpc_address:
        return
    load.create("grpc")
    common = ["grpc", "--records", GRPC_RECORDS_PER_S * load.seconds, "--bootstrap", load.cluster.grpc_address, "-o", "json"]
    for action, options in (("produce", ["--size", RECORD_BYTES]), ("consume", [])):
        yield f"gRPC {action}", {THROUGHPUT: json.loads(output(BINARY, "bench", action, *common, *options))["mb_per_second"]}


GROUPS: dict[str, Callable[[Load], Samples]] = {
    group.__name__: group for group in (latency, large, small, clients, shapes, partitions, grpc)
}
