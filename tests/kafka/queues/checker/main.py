"""Checks a queue with unchanged clients while brokers, networks and workers fail, and counts the jobs that a rolling restart repeats.

The header of `../run` describes the arguments.
"""

import argparse
import itertools
import json
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from confluent_kafka import KafkaError, Message, Producer

from tests.common import brokers
from tests.common.processes import TIMEOUT_S, Failure, check, wait_for
from tests.kafka.queues.checker import faults
from tests.kafka.queues.checker.faults import Cluster
from tests.kafka.queues.checker.history import (
    ATTEMPTS,
    BACKOFF_S,
    History,
    Position,
    control,
    miscounts,
)
from tests.kafka.queues.checker.members import WORKER_KINDS, Member
from tests.kafka.queues.workers import HEADER

JOBS_PER_S = 100
# The actions of jobs, with their frequencies in percent.
ACTIONS = {"0": 90, "1": 5, "2": 2, "reject": 2.7, "99": 0.3}
DRAIN_S = 300


def produce(cluster: Cluster, jobs: Iterable[str], stored: dict[Position, str]) -> None:
    def on_delivery(error: KafkaError | None, record: Message) -> None:
        if not error:
            stored[record.partition(), record.offset()] = record.value().decode()

    options = {"enable.idempotence": True, "compression.type": "lz4", "linger.ms": 30, "topic.metadata.refresh.interval.ms": 3000}
    producer = Producer({"bootstrap.servers": cluster.addresses(brokers.KAFKA), "log_level": 0, "on_delivery": on_delivery} | options)
    for job in jobs:
        producer.produce("jobs", job, job.split(":")[0], headers={HEADER: "checker"})
        producer.poll(0)
    producer.flush(TIMEOUT_S)


def random_jobs(rng: random.Random, is_done: Callable[[float], bool]) -> Iterator[str]:
    for number in itertools.count():
        if is_done(1 / JOBS_PER_S):
            return
        yield f"k{rng.randrange(200)}:{number}:{rng.choices(list(ACTIONS), list(ACTIONS.values()))[0]}"


def create_queue(cluster: Cluster, name: str, order: str, lock: str) -> None:
    options = ["--attempts", ATTEMPTS, "--backoff", f"{BACKOFF_S * 1000:.0f}ms", "--lock", lock, "--order", order]
    cluster.command("queue", "create", name, "--topic", "jobs", "--dead-letters", f"{name}-dead", *options)


def drain(cluster: Cluster, queue: str, members: list[Member], history: History) -> Any:
    """Waits until the queue has no lag, stops its workers and reads its dead letters. Returns its description."""
    try:
        wait_for(f"{queue} to finish", lambda: cluster.query("queue", "describe", queue)["lag"] == 0, DRAIN_S, 1)
    except Failure as failure:
        raise Failure(f"{failure}\n{cluster.run('queue', 'records', queue, '--limit', 10).stdout}") from None
    for member in members:
        member.stop()
    lines = cluster.command("consume", f"{queue}-dead", "--until-end", "-o", "jsonl").splitlines()
    letters = []
    for letter in map(json.loads, lines):
        headers = {header["key"]: header["value"] for header in letter["headers"]}
        position = int(headers["__dlq.errors.partition"]), int(headers["__dlq.errors.offset"])
        letters.append((letter["timestamp_ms"] / 1000, position, letter["value"]))
    history.set_dead_letters(letters)
    return cluster.query("queue", "describe", queue)


def start_workers(cleanup: ExitStack, cluster: Cluster, queue: str, kinds: Iterable[str], history: History, job_s: float) -> list[Member]:
    members = [Member(cluster, queue, kind, history, job_s) for kind in kinds]
    for member in members:
        cleanup.callback(member.kill)
        cleanup.callback(member.stopping.set)
    return members


def restore(cleanup: ExitStack, directory: Path, cluster: Cluster, members: list[Member], history: History) -> Cluster:
    """Takes a restore point while the workers run, and replaces the cluster by one that is restored from it."""
    began = time.time()
    point = cluster.query("backup", "create")["number"]
    cluster.close()
    history.restored_at = time.time()
    for member in members:
        member.stopping.set()
        member.kill()
        member.stop()
    # The point need not have the acknowledgements that were confirmed after it began.
    history.runs = [run if run.confirmed and run.confirmed < began else run._replace(confirmed=None) for run in history.runs]
    restored = cleanup.enter_context(closing(Cluster(directory / "restored", directory / "restored-store")))
    restored.start()
    restored.command("cluster", "restore", directory / "store", "--at", point, "--force")
    return restored


def under_faults(cleanup: ExitStack, directory: Path, cluster: Cluster, args: argparse.Namespace) -> list[str]:
    rng, history, done = random.Random(args.seed), History(), threading.Event()
    kinds = [kind for kind in args.faults.split(",") if kind != "partition" or faults.MAY_PARTITION]
    if len(kinds) < len(args.faults.split(",")):
        print("skipped: network partitions need root and nft")
    create_queue(cluster, "jobs", args.order, "5s")
    members = start_workers(cleanup, cluster, "jobs", WORKER_KINDS, history, 0.001)
    producer = threading.Thread(target=produce, args=(cluster, random_jobs(random.Random(args.seed), done.wait), history.jobs), daemon=True)
    producer.start()
    cleanup.callback(done.set)
    for number in range(args.rounds):
        for kind in rng.sample(kinds, len(kinds)):
            time.sleep(rng.uniform(2, 4))
            print(f"round {number + 1}: {kind}")
            cluster.inject(kind, rng, members, history)
    done.set()
    producer.join()
    # The restore must find unfinished jobs.
    produce(cluster, (f"last{number % 50}:{number}:{number % 2}" for number in range(1_000)), history.jobs)
    cluster = restore(cleanup, directory, cluster, members, history)
    left = wait_for("the restored queue's lag", lambda: cluster.query("queue", "describe", "jobs")["lag"])
    queue = drain(cluster, "jobs", start_workers(cleanup, cluster, "jobs", WORKER_KINDS, history, 0.001), history)
    print(f"{len(history.jobs)} jobs, {len(history.runs)} runs, {len(history.dead_letters)} dead letters, {left} unfinished at the restore")
    return history.violations(args.order == "key") + miscounts(queue, history)


def rolling(cleanup: ExitStack, _: Path, cluster: Cluster, args: argparse.Namespace) -> list[str]:
    """Each kind of worker has its own queue, with two workers."""
    jobs: dict[Position, str] = {}
    produce(cluster, (f"k{number % 500}:{number}:0" for number in range(args.count)), jobs)
    check(len(jobs) == args.count, "producing failed")
    histories, found = {kind: History(jobs) for kind in WORKER_KINDS}, []
    for kind in histories:
        create_queue(cluster, kind, args.order, "30s")
    # The jobs of each queue take at least a minute in all.
    members = {kind: start_workers(cleanup, cluster, kind, [kind] * 2, history, 120 / args.count) for kind, history in histories.items()}
    wait_for("all workers", lambda: all(queue["accepted"] for queue in cluster.query("queue", "list")))
    cluster.restart()
    check(all(queue["lag"] != 0 for queue in cluster.query("queue", "list")), "the jobs ended before the restart did")
    for kind, history in histories.items():
        queue = drain(cluster, kind, members[kind], history)
        print(f"{kind}: {history.repeats()} of {args.count} jobs repeated; {sum(member.starts - 1 for member in members[kind])} workers exited")
        found += history.violations(args.order == "key") + miscounts(queue, history)
    return found + [f"queue work repeated {count} jobs" for count in [histories["work"].repeats()] if count]


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/kafka/queues/run", description="The header of this script describes the arguments.")
    parser.add_argument("test", choices=["checker", "rolling"])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--faults", default=",".join(faults.KINDS))
    parser.add_argument("--order", choices=["key", "none"], default="key")
    parser.add_argument("--count", type=int, default=10_000)
    args = parser.parse_args()
    if unknown := set(args.faults.split(",")) - set(faults.KINDS):
        parser.error(f"unknown fault {', '.join(unknown)}; the faults are {', '.join(faults.KINDS)}")
    check(not control(), f"the checker is wrong about: {control()}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    directory = Path(tempfile.mkdtemp(prefix="timberline-queues-"))
    print(f"logs: {directory}", file=sys.stderr)
    with ExitStack() as cleanup:
        cluster = cleanup.enter_context(closing(Cluster(directory / "cluster", directory / "store")))
        cluster.start()
        cluster.create_topic("jobs", 3, {})
        violations = (under_faults if args.test == "checker" else rolling)(cleanup, directory, cluster, args)
        if violations:
            print(cluster.failure_report(), file=sys.stderr)
    if violations:
        sys.exit("\n".join([*violations[:12], f"FAILED: {len(violations)} violations; logs: {directory}"]))
    print("ok: no violations")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
