"""Selects and runs the tests. The header of `run` describes the arguments."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.common.processes import Failure
from tests.kafka.queues import extensions, scenarios, suites, tools
from tests.kafka.queues.clusters import Cluster, Kafka, Timberline
from tests.kafka.queues.kills import kills
from tests.kafka.queues.workers import COMMANDS, JVM_OPTIONS, Queue

KAFKA_PROPERTIES = {
    "offsets.topic.num.partitions": 3,
    "share.coordinator.state.topic.num.partitions": 3,
    "transaction.state.log.num.partitions": 3,
    "group.share.min.record.lock.duration.ms": 1000,
    "group.share.min.heartbeat.interval.ms": 500,
    "group.share.heartbeat.interval.ms": 500,
}
SHORT = {
    "franz-TestShareGroup",
    "franz-TestShareGroupOffsetsAdmin",
    "franz-renew",
    "librdkafka-lower_offsets",
    "librdkafka-small_fetches",
    "java-explicit",
    "java-record_limit",
    "extensions-librdkafka-backoff",
    "extensions-franz-clean_close_costs_no_job",
    "extensions-franz-dead_letters",
    "extensions-java-key_order",
}
SHORT_KILLS = 1


class Test(NamedTuple):
    name: str
    client: str
    run: Callable[[Queue], None]
    kills_brokers: bool = False


def with_client(client: str, functions: Iterable[Callable[[Queue], None]], prefix: str = "") -> list[Test]:
    return [Test(f"{prefix}{client}-{function.__name__}", client, function) for function in functions]


def all_parts(args: argparse.Namespace) -> dict[str, list[Test]]:
    version_2 = scenarios.ALL_CLIENTS + scenarios.VERSION_2
    franz_suite = suites.FRANZ + (suites.FRANZ_ON_KAFKA if args.kafka else [])
    parts = {
        "franz": [Test(f"franz-{test}", "franz", partial(suites.franz, test=test, records=args.records)) for test in franz_suite],
        "librdkafka": with_client("librdkafka", scenarios.ALL_CLIENTS),
        "java": with_client("java", version_2 + tools.ALL),
        "kills": [Test("kills", "java", partial(kills, count=args.kills), kills_brokers=True)],
        "librdkafka-suite": [Test(f"librdkafka-{test}", "librdkafka", partial(suites.librdkafka, test=test)) for test in suites.LIBRDKAFKA],
    }
    parts["franz"] += with_client("franz", version_2)
    if not args.kafka:
        parts["extensions"] = [test for client in COMMANDS for test in with_client(client, extensions.ALL_CLIENTS, "extensions-")]
    parts["short"] = [test for tests in parts.values() for test in tests if test.name in SHORT]
    if not args.kafka:
        parts["short"].append(Test("kills", "java", partial(kills, count=SHORT_KILLS), kills_brokers=True))
    return parts


def passes(cluster: Cluster, test: Test) -> bool:
    started = time.monotonic()
    try:
        with ExitStack() as cleanup:
            test.run(Queue(cluster, test.name.replace("_", "-"), test.client, cleanup))
    except Exception as error:  # noqa: BLE001
        print(f"FAILED: {test.name}: {error if isinstance(error, Failure) else traceback.format_exc()}\n", end="")
        return False
    print(f"ok: {test.name} ({time.monotonic() - started:.0f} s)\n", end="")
    return True


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/kafka/queues/run", description="The header of this script describes the arguments.")
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--kafka", action="store_true")
    parser.add_argument("--only", action="append", metavar="TEXT")
    parser.add_argument("--kills", type=int, default=10, metavar="N")
    parser.add_argument("--records", type=int, default=500_000, metavar="N")
    parser.add_argument("--jobs", type=int, default=3, metavar="N")
    args = parser.parse_intermixed_args()
    parts = all_parts(args)
    names = args.parts or ["franz", "librdkafka", "java", *([] if args.kafka else ["extensions", "kills"])]
    if unknown := set(names) - set(parts):
        parser.error(f"unknown part {', '.join(unknown)}; the parts for this broker are {', '.join(parts)}")
    selected = {test.name: test for name in names for test in parts[name] if any(text in test.name for text in args.only or [""])}
    if not selected:
        parser.error("no test matches --only")
    if not args.kafka and not os.access(os.environ["TIMBERLINE"], os.X_OK):
        sys.exit(f"{os.environ['TIMBERLINE']} does not exist; run cargo build --bin timberline")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    directory = Path(tempfile.mkdtemp(prefix="timberline-queues-"))
    print(f"logs: {directory}", file=sys.stderr)
    cluster = Kafka(directory, KAFKA_PROPERTIES, {"KAFKA_JVM": " ".join(JVM_OPTIONS)}) if args.kafka else Timberline(directory)
    with closing(cluster):
        cluster.start()
        pool = ThreadPoolExecutor(args.jobs)
        try:
            results = list(pool.map(partial(passes, cluster), (test for test in selected.values() if not test.kills_brokers)))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        results += [passes(cluster, test) for test in selected.values() if test.kills_brokers]
        if not all(results) and isinstance(cluster, Timberline):
            print(cluster.servers.failure_report(), file=sys.stderr)
    print(f"{sum(results)} of {len(results)} tests passed on {cluster.name}")
    if not all(results):
        sys.exit(f"logs: {directory}")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
