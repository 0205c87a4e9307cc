"""Loses a cluster under a Kafka Streams application, repeatedly. Each restored cluster is the next one to be lost. Start it with `run`.

On each restored cluster and each branch:

1. before the application starts, the input and the output contain everything that was read before the restore point, every sum has its
   number in the input, and the changelog ends with the same sums as the output;
2. the application starts with empty local state, and the committed output then has exactly one correct sum for each restored number;
3. it continues with new input.

A branch must also leave the store unchanged. On S3, it has read-only credentials.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path
from typing import NamedTuple

import read_only
from application import (
    INPUT,
    OUTPUT,
    Application,
    Sum,
    check_changelog,
    read,
    read_input,
    read_output,
    unprocessed,
)

from tests.common.brokers import STABLE_LEADERS, Cluster
from tests.common.processes import check, spawn, wait_for
from tests.common.stores import S3, Hdfs, Store

BINARY = Path(os.environ["TIMBERLINE"]).resolve()
PREFIX = "backups"
NUMBERS_PER_INSTANCE = 1_000_000
MAX_LOSS_DELAY_S = 2
BROKER_SETTINGS = {
    "kafka.first_rebalance_delay": "0ms",
    "log.housekeeping_interval": "500ms",
    "storage.journal_bytes": "8MiB",
    "storage.pool_bytes": "64MiB",
}


class Loss(NamedTuple):
    """The backup of a lost cluster, and the records that were read before its last restore point."""

    url: str
    numbers: set[int]
    sums: list[Sum]


def is_ready(cluster: Cluster) -> bool:
    return cluster.run("standby", "status").returncode == 0


class Scenario(contextlib.ExitStack):
    def __init__(self, directory: Path, store: Store) -> None:
        super().__init__()
        self.directory, self.store, self.instances = directory, store, 0
        self.callback(store.kill)

    def start_cluster(self, name: str) -> Cluster:
        settings = {**STABLE_LEADERS, **BROKER_SETTINGS, **self.store.settings(PREFIX), "backup.interval": "1s", "backup.pause_max": "1s"}
        cluster = Cluster(self.directory / name, 3, BINARY, settings, self.store.credentials)
        self.callback(cluster.close)
        cluster.start()
        return cluster

    def start_application(self, cluster: Cluster) -> Application:
        self.instances += 1
        return self.enter_context(contextlib.closing(Application(cluster, self.instances * NUMBERS_PER_INSTANCE)))

    def run(self, losses: int) -> None:
        self.store.start()
        cluster = self.start_cluster("original")
        # Older input is read from the store, and older output from the disks.
        cluster.create_topic(INPUT, 3, {"segment.ms": 2000, "remote.storage.enable": "true", "local.retention.bytes": 0})
        cluster.create_topic(OUTPUT, 3, {"segment.ms": 5000})
        application = self.start_application(cluster)
        for count in range(1, losses + 1):
            loss = self.lose(application)
            if count in (1, losses):
                self.branch(f"branch-{count}", loss)
            cluster = self.start_cluster(f"restored-{count}")
            # The last restore point is so recent that the source appears to be running.
            cluster.command("cluster", "restore", loss.url, "--force")
            application, numbers = self.resume(cluster, loss)
        self.finish(application, numbers)
        for log in self.directory.rglob("*.log"):
            check("panicked at" not in log.read_text(errors="replace"), f"{log} reports a panic")

    def run_regions(self) -> None:
        """Fails over to a standby, and switches back once the first cluster has returned."""
        self.store.start()
        first, second = self.start_cluster("first"), self.start_cluster("second")
        first.create_topic(INPUT, 3, {})
        first.create_topic(OUTPUT, 3, {})
        first.command("backup", "create")
        url = second.query("standby", "follow", first.query("standby", "status")["url"])["url"]
        first.command("standby", "register", url)
        application = self.start_application(first)
        application.start_input()
        loss, read_ms = Loss("", read_input(first), read_output(first)), time.time() * 1000
        wait_for("a verified point", lambda: is_ready(second) and second.query("standby", "status")["verified_point"]["time_ms"] > read_ms)
        time.sleep(random.uniform(0, MAX_LOSS_DELAY_S))
        application.check_running()
        first.kill(*first.brokers)
        application.close()
        second.command("standby", "failover", "--yes")
        application, _ = self.resume(second, loss)
        application.start_input()
        first.start()
        wait_for("the standby", lambda: is_ready(first) and is_ready(second))
        application.check_running()
        sums = read_output(second)
        second.command("standby", "switchover", "--yes")
        application.close()
        loss = Loss("", read_input(second), sums)
        # A transaction that was open never ends there.
        stuck = second.run("consume", OUTPUT, "--until-end", "--committed")
        check(stuck.returncode == 0 or "no longer the primary" in stuck.stderr, stuck.stderr)
        for name in ("state", "produce", "sums.log"):
            (first.directory / name).rename(first.directory / f"first-{name}")
        self.finish(*self.resume(first, loss))

    def lose(self, application: Application) -> Loss:
        """Kills all brokers at a random moment while the application processes new input, and deletes their disks."""
        cluster = application.cluster
        application.start_input()
        url = f"{cluster.settings['tier.url']}/{cluster.query('cluster', 'info')['cluster_id']}"
        loss, read_ms = Loss(url, read_input(cluster), read_output(cluster)), time.time() * 1000
        wait_for("a restore point", lambda: any(point["time_ms"] > read_ms for point in cluster.query("backup", "list")["points"]))
        time.sleep(random.uniform(0, MAX_LOSS_DELAY_S))
        application.check_running()
        cluster.close()
        application.close()
        for data in cluster.directory.glob("*/"):
            shutil.rmtree(data)
        return loss

    def resume(self, cluster: Cluster, loss: Loss) -> tuple[Application, set[int]]:
        """Checks the restored topics, and lets a new instance catch up. Returns the instance and the restored input."""
        numbers, sums = read_input(cluster), read_output(cluster)
        check(loss.numbers <= numbers, f"numbers from before the restore point are missing: {sorted(loss.numbers - numbers)[:10]}")
        check(set(loss.sums) <= set(sums), f"sums from before the restore point are missing: {sorted(set(loss.sums) - set(sums))[:10]}")
        backlog, aborted = len(unprocessed(numbers, sums)), len(read(cluster, OUTPUT, committed=False)) - len(sums)
        check_changelog(cluster, sums)
        application = self.start_application(cluster)
        application.await_sums(numbers)
        print(f"ok: {cluster.directory.name}: {len(numbers)} numbers, {backlog} of them processed after the restore; {aborted} aborted sums")
        return application, numbers

    @staticmethod
    def finish(application: Application, restored: set[int]) -> None:
        """Processes new input, and checks all topics once more."""
        application.start_input()
        numbers = restored | application.stop_input()
        check(read_input(application.cluster) == numbers, "the input is not the restored numbers plus the new ones")
        application.await_sums(numbers)
        check_changelog(application.cluster, read_output(application.cluster))
        application.close()

    def branch(self, name: str, loss: Loss) -> None:
        before = self.store.objects(PREFIX)
        # `branch` starts the broker, on the same ports as a Cluster would.
        cluster = Cluster(self.directory / name, 1, BINARY, {}, {})
        command = [BINARY, "branch", loss.url, "--dir", cluster.directory / "branch", "--base-port", cluster.base_port]
        command += [f"--set={key}={value}" for key, value in BROKER_SETTINGS.items()]
        variables = {"XDG_STATE_HOME": str(cluster.directory)}
        if isinstance(self.store, S3):
            command += ["--endpoint", self.store.endpoint]
            variables |= read_only.credentials(self.store)
        log = cluster.directory / "branch.log"

        def is_restored() -> bool:
            check(process.poll() is None, f"the branch exited: {log.read_text()}")
            return any(line.startswith("restored ") for line in log.read_text().splitlines())

        with spawn(command, log, variables) as process:
            try:
                wait_for("the branch", is_restored)
                self.finish(*self.resume(cluster, loss))
            finally:
                process.terminate()
        check(before and self.store.objects(PREFIX) == before, "the branch changed the store")


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/integrations/restore/run")
    parser.add_argument("test", choices=("short", "s3", "hdfs", "regions"))
    parser.add_argument("--losses", type=int, metavar="N", help="how many clusters to lose (default: 10 for s3, otherwise 1)")
    options = parser.parse_args()
    if options.losses is not None and options.losses < 1:
        parser.error("--losses must be at least 1")
    losses = options.losses or (10 if options.test == "s3" else 1)
    directory, start = Path(tempfile.mkdtemp(prefix=f"restore-{options.test}-")), time.monotonic()
    try:
        with Scenario(directory, (Hdfs if options.test == "hdfs" else S3)(directory / "store")) as scenario:
            if options.test == "regions":
                scenario.run_regions()
            else:
                scenario.run(losses)
    except Exception:  # noqa: BLE001 (the directory is reported for any error)
        print(f"{traceback.format_exc()}FAILED: {options.test}; logs and backups: {directory}", file=sys.stderr)
        return 1
    shutil.rmtree(directory)
    print(f"passed: {options.test}, in {time.monotonic() - start:.0f} s")
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    sys.exit(main())
