"""The measurements of `run`. Progress and individual samples go to standard error, and the table to standard output."""

import argparse
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.common.benchmarks import alternate
from tests.common.processes import spawn, wait_for
from tests.kafka.queues.clusters import Cluster, Kafka, Timberline

TOPIC = "jobs"
TIMEOUT_S = 300
WORKERS = 100
# The highest limit that Kafka can be configured to allow.
RAISED_LOCKS = 10_000
GROUP_SETTINGS: dict[str, dict[str, int]] = {
    "default group settings": {},
    f"{RAISED_LOCKS:,} locks": {"share.partition.max.record.locks": RAISED_LOCKS},
}
FAILOVER_WORKERS = 10
CLIENT_BACKOFF = "10ms"
# Each worker confirms at most 100 commits of 10 records a second.
RECOVERED_COMMITS = 500
RECORDS_PER_KILL = 100_000
UNFINISHED = 100_000
ONE_HOUR_MS = 3_600_000
PLAIN_RECORDS = 300_000

Row = tuple[str, str]

_group_numbers = itertools.count()


class Drained(NamedTuple):
    per_second: float
    seconds: float
    # Workers with at least one confirmed commit.
    busy: int
    # Records whose acceptance failed.
    failed: int


def load_command(cluster: Cluster, action: str, options: Mapping[str, object]) -> list[str]:
    flags = {"brokers": cluster.bootstrap, "topic": TOPIC, **options}
    return [os.environ["LOAD"], *(f"-{name}={value}" for name, value in flags.items()), action]


def load(cluster: Cluster, action: str, options: Mapping[str, object]) -> str:
    return subprocess.check_output(load_command(cluster, action, options), text=True, timeout=TIMEOUT_S)


def start_with_backlog(cluster: Cluster, records: int, keyed: bool = False) -> None:
    cluster.start()
    cluster.create_topic(TOPIC)
    load(cluster, "fill", {"records": records, "keyed": keyed})
    os.sync()


def new_group(cluster: Cluster, settings: Mapping[str, object]) -> str:
    group = f"workers-{next(_group_numbers)}"
    cluster.configure_group(group, settings)
    return group


def spread(values: Sequence[float], unit: str) -> str:
    return f"{median(values):,.0f} {unit} ({min(values):,.0f} to {max(values):,.0f})"


def throughput(directory: Path, args: argparse.Namespace) -> Iterator[Row]:
    warmed_up: set[str] = set()

    def sample(name: str, cluster: Cluster, settings: Mapping[str, object]) -> Drained:
        """The first sample is the warm-up, which `alternate` discards."""
        seconds = args.seconds if name in warmed_up else args.warm_up
        warmed_up.add(name)
        options = {"group": new_group(cluster, settings), "records": args.records, "workers": WORKERS, "for": f"{seconds}s"}
        return Drained(**json.loads(load(cluster, "drain", options)))

    clusters: list[Cluster] = []
    if args.only != "kafka":
        clusters.append(Timberline(directory / "timberline"))
    if args.only != "timberline":
        clusters.append(Kafka(directory / "kafka", {"group.share.max.partition.max.record.locks": RAISED_LOCKS}, {"KAFKA_HEAP": "1g"}))
    samplers = {}
    for (label, settings), cluster in itertools.product(GROUP_SETTINGS.items(), clusters):
        name = f"{cluster.name} ({'not synced' if isinstance(cluster, Kafka) else 'synced'}), {label}"
        samplers[name] = partial(sample, name, cluster, settings)
    with ExitStack() as cleanup:
        for cluster in clusters:
            start_with_backlog(cleanup.enter_context(closing(cluster)), args.records)
        results = alternate(1, samplers)
    for name, samples in zip(samplers, results, strict=True):
        details = f"at least {min(one.busy for one in samples)} workers received records; {sum(one.failed for one in samples)} acceptances failed"
        yield f"Acceptances, {WORKERS} workers: {name}", f"{spread([one.per_second for one in samples], 'records/s')}; {details}"


def pause_after_kill(cluster: Cluster, confirmations: Path) -> float:
    """Kills the leader and restarts it. Returns the longest time between two confirmations while it was down, in milliseconds."""

    def await_recovery(since: float) -> list[float]:
        def poll() -> list[float] | None:
            times = sorted(map(float, confirmations.read_text().split("\n")[:-1]))
            return times if len(times) > RECOVERED_COMMITS and times[-RECOVERED_COMMITS] > since else None

        return wait_for("confirmed acceptances", poll, interval_s=0.5)

    leader = cluster.leader(TOPIC)
    await_recovery(time.time())
    killed = time.time()
    cluster.kill(leader)
    pause = max(later - earlier for earlier, later in itertools.pairwise(await_recovery(time.time())) if later > killed)
    cluster.start()
    print(f"  broker {leader}: {pause * 1000:.0f} ms", file=sys.stderr)
    return pause * 1000


def measure_pauses(cluster: Cluster, kills: int) -> list[float]:
    start_with_backlog(cluster, (kills + 2) * RECORDS_PER_KILL)
    confirmations = cluster.directory / "confirmations"
    options = {"group": new_group(cluster, {}), "workers": FAILOVER_WORKERS, "backoff": CLIENT_BACKOFF}
    with spawn(load_command(cluster, "steady", options), confirmations, {}) as workers:
        try:
            return [pause_after_kill(cluster, confirmations) for _ in range(kills)]
        finally:
            workers.kill()


def failover(directory: Path, args: argparse.Namespace) -> Iterator[Row]:
    with closing(Timberline(directory / "failover")) as cluster:
        pauses = measure_pauses(cluster, args.kills)
    client = f"{FAILOVER_WORKERS} workers; retry back-off and minimum metadata age {CLIENT_BACKOFF}"
    yield f"Longest pause in acceptances, {args.kills} leader kills ({client})", spread(pauses, "ms")


def anonymous_mib(cluster: Timberline) -> float:
    status = Path(f"/proc/{cluster.servers.processes[1].pid}/status").read_text()
    return int(re.findall(r"RssAnon:\s*(\d+) kB", status)[0]) / 1024


def memory(directory: Path, _: argparse.Namespace) -> Iterator[Row]:
    """One broker holds the state of both the leader and the coordinator."""
    records = 2 * UNFINISHED
    for ordering in ("none", "key"):
        with closing(Timberline(directory / f"memory-{ordering}", size=1)) as cluster:
            start_with_backlog(cluster, records, keyed=True)
            cold = anonymous_mib(cluster)
            # A group that accepts everything makes the broker allocate the buffers that any consumer needs.
            load(cluster, "drain", {"group": new_group(cluster, {}), "records": records, "for": "30s"})
            warm = anonymous_mib(cluster)
            # Locked records also count as unfinished, so the last fetches would reach the default limit.
            limit = {"share.partition.max.unfinished.records": records}
            group = new_group(cluster, {"share.retry.backoff.ms": ONE_HOUR_MS, "share.ordering": ordering, **limit})
            load(cluster, "fragment", {"group": group, "records": records})
            after = anonymous_mib(cluster)
        result = f"{after - warm:.1f} MiB ({after - cold:.1f} MiB including a warm-up group that accepted its records)"
        yield f"Memory growth, {UNFINISHED:,} unfinished records, share.ordering={ordering}", result


def unaffected(directory: Path, args: argparse.Namespace) -> Iterator[Row]:
    def sample(cluster: Timberline) -> tuple[float, float]:
        topic, servers = f"plain-{time.monotonic_ns()}", cluster.servers
        servers.create_topic(topic, 12, {})
        rates = []
        for action in ("produce", "consume"):
            os.sync()
            rates.append(servers.query("bench", action, topic, "--records", PLAIN_RECORDS)["mb_per_second"])
        servers.command("topic", "delete", topic, "--yes")
        return rates[0], rates[1]

    with closing(Timberline(directory / "old", binary=args.old)) as old, closing(Timberline(directory / "new")) as new:
        old.start()
        new.start()
        results = alternate(2, {"old": partial(sample, old), "new": partial(sample, new)})
    for index, action in enumerate(("Produce", "Consume")):
        before, after = ([rates[index] for rates in samples] for samples in results)
        yield f"{action} without queues", f"old {spread(before, 'MB/s')}, new {spread(after, 'MB/s')}: {median(after) / median(before) - 1:+.1%}"


def main() -> None:
    measures = {"throughput": throughput, "failover": failover, "memory": memory, "unaffected": unaffected}
    parser = argparse.ArgumentParser(prog="benches/queues/run", description="The header of this script describes the arguments.")
    parser.add_argument("measure", nargs="?", choices=list(measures))
    parser.add_argument("old", nargs="?", type=Path, metavar="OLD_BINARY")
    parser.add_argument("--only", choices=("timberline", "kafka"))
    parser.add_argument("--records", type=int, default=4_000_000)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--warm-up", type=float, default=15)
    parser.add_argument("--kills", type=int, default=20)
    args = parser.parse_args()
    if (args.measure == "unaffected") != bool(args.old):
        parser.error("OLD_BINARY is required for unaffected, and not allowed otherwise")
    if args.only and args.measure != "throughput":
        parser.error("--only applies to throughput")
    for binary in filter(None, (args.only != "kafka" and os.environ["TIMBERLINE"], args.old)):
        if not os.access(binary, os.X_OK):
            parser.error(f"{binary} does not exist; build it with cargo build --release --bin timberline")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    lines = ["| Measure | Result: median (range) |", "|---|---|"]
    with tempfile.TemporaryDirectory(dir=os.environ.get("BENCH_DIR")) as directory:
        try:
            for name in [args.measure] if args.measure else ["throughput", "failover", "memory"]:
                print(name, file=sys.stderr)
                lines += [f"| {measure} | {result} |" for measure, result in measures[name](Path(directory), args)]
        finally:
            print("\n".join(lines))


if __name__ == "__main__":
    main()
