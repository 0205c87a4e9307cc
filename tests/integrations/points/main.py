"""Checks that every restore point that is reported as good restores exactly, and that every other one is damaged. Start it with `run`.

Three brokers take a point every second while clients run and faults occur. A sample of the points is then restored into new clusters. The
next generation continues from one of them: after a rollback in place, or in a new cluster.
"""

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import clients
import oracle
from source import Source

from tests.common.brokers import KAFKA, Cluster
from tests.common.processes import Failure, check

BINARY = Path(os.environ["TIMBERLINE"])
COMMON: dict[str, object] = {"storage.journal_bytes": "4MiB", "kafka.auto_create_topics": "false", "log.housekeeping_interval": "500ms"}
BACKUP = {"backup.interval": "1s", "backup.verify_interval": "1s", "backup.pause_max": "1s", "tier.delete_delay": "2s"}
RESTORE_TIMEOUT_S = 180
DAMAGED = 3


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=60, help="the duration of each generation's faults")
    parser.add_argument("--points", type=int, default=40, help="the number of points to check in each generation")
    parser.add_argument("--generations", type=int, default=2)
    parser.add_argument("--expire", action="store_true", help="check pinned points, while the others expire after 8 s")
    parser.add_argument("--power-cuts", action="store_true", help="needs root and FUSE")
    return parser.parse_args()


def require_exact(cluster: Cluster, history: oracle.History, point: dict[str, Any]) -> oracle.Content:
    content = oracle.read(cluster.addresses(KAFKA))
    faults = oracle.faults(content, history, point["time_ms"])
    check(not faults, f"point {point['number']} has {len(faults)} faults: {faults[:8]}")
    return content


def check_point(source: Source, history: oracle.History, point: dict[str, Any], is_control: bool) -> str:
    """Returns whether the point is good or bad."""
    if point["damage"]:
        verified = source.run("backup", "verify", "--at", point["number"], "--deep")
        check(verified.returncode == DAMAGED, f"point {point['number']} is reported as damaged, but is not: {point['damage']}")
        return "bad"
    directory = source.directory.parent / "restored"
    (directory / "store").mkdir(parents=True)
    settings = {**COMMON, "tier.url": directory / "store", "backup.enable": "false"}
    with closing(Cluster(directory, 3 if point["number"] % 10 == 0 else 1, BINARY, settings, {})) as cluster:
        cluster.start()
        cluster.command("cluster", "restore", source.store, "--at", point["number"], "--force", timeout_s=RESTORE_TIMEOUT_S)
        content = require_exact(cluster, history, point)
        if is_control:
            check(oracle.faults(content, history, history.ledger[0][0]), "the control failed: the check accepts an earlier time")
    shutil.rmtree(directory)
    return "good"


def run(options: argparse.Namespace, root: Path, stack: ExitStack) -> None:
    rng, rig, totals = random.Random(options.seed), None, Counter[str]()
    if options.power_cuts:
        from tests.operations.disks.rig import Rig

        rig = stack.enter_context(Rig(3))

    def start_source(name: str) -> Source:
        settings = {**COMMON, **BACKUP, "tier.url": root / f"store-{name}", "backup.retention": "8s" if options.expire else "1d"}
        started = stack.enter_context(closing(Source(root / name, BINARY, settings, rig)))
        started.start()
        return started

    source, inherited, good = start_source("first"), defaultdict[str, Any](dict), []
    for topic, (partitions, settings) in oracle.TOPICS.items():
        source.create_topic(topic, partitions, settings)
    for generation in range(options.generations):
        first_ms = clients.now_ms()
        ledger, faults = source.run_faults(generation, options.seconds, rng, options.expire)
        last_ms = clients.now_ms()
        check(any(entry[1] == "processed" for entry in ledger), "the clients made no progress")
        for name in ("writer", "pipeline"):
            clients.transactional({"bootstrap.servers": source.addresses(KAFKA), **clients.QUIET}, name)
        history = oracle.History(ledger, oracle.read(source.addresses(KAFKA)).records, inherited)
        listed = source.verified_points(last_ms)
        harmed = [point for point in listed if point["damage"] and point["time_ms"] in {at["time_ms"] for at in good}]
        check(not harmed, f"the rollback has harmed earlier points: {harmed[:3]}")
        points = [point for point in listed if point["time_ms"] > first_ms and (point["pinned"] or not options.expire)]
        good = [point for point in points if not point["damage"]]
        check(good, f"none of {len(points)} points is good")
        chosen = {point["number"]: point for point in [good[-1], *rng.sample(points, min(options.points, len(points)))]}
        results = Counter(check_point(source, history, point, point is good[-1]) for point in list(chosen.values())[: options.points])
        print(f"ok: generation {generation}: {len(good)} of {len(points)} points are good; checked {dict(results)}; {dict(faults)}")
        totals += results
        if generation + 1 == options.generations:
            break
        point = rng.choice(good[len(good) // 2 :])
        if generation % 2 == 0:
            source.command("cluster", "rollback", "--at", point["number"], "--yes", "--wait", timeout_s=RESTORE_TIMEOUT_S)
        else:
            source.close()
            url, source = source.store, start_source(f"generation-{generation + 1}")
            source.command("cluster", "restore", url, "--at", point["number"], "--force", "--wait", timeout_s=RESTORE_TIMEOUT_S)
            shutil.rmtree(url)
        inherited = require_exact(source, history, point).records
    print(f"ok: seed {options.seed}: {totals['good']} good points restore exactly, and {totals['bad']} bad ones are damaged")


def main() -> int:
    options = parse_options()
    if options.power_cuts:
        from tests.operations.disks.rig import isolate

        isolate()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    root = Path(tempfile.mkdtemp(prefix="points-"))
    try:
        with ExitStack() as stack:
            run(options, root, stack)
    except Failure as failure:
        print(f"FAILED: seed {options.seed}: {failure}\n  logs and stores: {root}")
        return 1
    shutil.rmtree(root)
    return 0


if __name__ == "__main__":
    sys.exit(main())
