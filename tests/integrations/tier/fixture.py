"""Owns the processes and clients of one test, and provides the checks that several tests share."""

import contextlib
import json
import os
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from clients import Reader, Writer

from tests.common.brokers import HTTP, STABLE_LEADERS, Cluster
from tests.common.processes import TIMEOUT_S, check, http_get, wait_for
from tests.common.stores import SECRET_KEY, Store

BINARY = Path(os.environ["TIMBERLINE"]).resolve()
MIB = 1 << 20
PREFIX = "tests/tier"
WRONG_SECRET_KEY, SESSION_TOKEN = "wrong-secret-9f27c1", "session-token-41d8be"
# Short intervals and small preallocations.
BROKER_SETTINGS = {"log.housekeeping_interval": "200ms", "storage.journal_bytes": "8MiB", "storage.pool_bytes": "64MiB"}
# Backup would upload untiered topics too, and keep the objects of deleted topics.
TIER_SETTINGS = {"tier.delete_delay": "2s", "tier.cache": "256MiB", "backup.enable": "false"}
TIERED_TOPIC = {"remote.storage.enable": "true", "segment.bytes": MIB, "local.retention.bytes": MIB}


class Fixture(contextlib.ExitStack):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.clusters: list[Cluster] = []

    def store[S: Store](self, kind: type[S]) -> S:
        store = kind(self.directory / "store")
        self.callback(store.kill)
        store.start()
        return store

    def cluster(self, store: Store, size: int, settings: Mapping[str, object] | None = None) -> Cluster:
        """Returns a cluster that has not been started."""
        settings = {**STABLE_LEADERS, **BROKER_SETTINGS, **TIER_SETTINGS, **store.settings(PREFIX), **(settings or {})}
        cluster = Cluster(self.directory / f"cluster-{len(self.clusters) + 1}", size, BINARY, settings, store.credentials)
        self.clusters.append(cluster)
        self.callback(cluster.close)
        return cluster

    def writer(self, cluster: Cluster, topic: str, partitions: int = 1, seed: int = 0) -> Writer:
        return self.enter_context(contextlib.closing(Writer(cluster, topic, partitions, seed)))

    def reader(self, *writers: Writer, start: int = 0) -> Reader:
        return self.enter_context(contextlib.closing(Reader(*writers, start=start)))

    def check_diagnostics(self) -> None:
        """Requires that no broker crashed, and that no log, configuration dump or debug bundle contains a secret."""
        for cluster in self.clusters:
            cluster.check_running()
            texts = {f"/debug/config of broker {one}": http_get(cluster.port(one, HTTP), "/debug/config") for one in cluster.processes}
            if cluster.processes:
                path = cluster.directory / "bundle.tar.gz"
                cluster.command("debug", "bundle", "--output", path)
                with tarfile.open(path) as bundle:
                    texts |= {member.name: file.read().decode() for member in bundle if (file := bundle.extractfile(member))}
                path.unlink()
            texts |= {str(log): log.read_text() for log in cluster.directory.glob("*.log")}
            for name, text in texts.items():
                check("panicked at" not in text, f"{name} reports a panic")
                check(not any(secret in text for secret in (SECRET_KEY, WRONG_SECRET_KEY, SESSION_TOKEN)), f"{name} contains a secret")


def verify_tier(cluster: Cluster, topic: str, *options: str, timeout_s: float = TIMEOUT_S) -> list[dict[str, Any]]:
    """Runs `verify tier`, and returns the damaged ranges."""
    result = cluster.run("verify", "tier", topic, *options, "-o", "json", timeout_s=timeout_s)
    check(result.returncode in (0, 3), f"verify tier exited with status {result.returncode}: {result.stderr}")
    partitions = json.loads(result.stdout)["partitions"]
    damage = [entry for partition in partitions for entry in partition["damage"]]
    check(partitions and all(partition["segments"] or partition["damage"] for partition in partitions), f"verify tier checked {partitions}")
    check(result.returncode == (3 if damage else 0), f"verify tier exited with status {result.returncode} and reported {damage}")
    return damage


def check_intact(writer: Writer, timeout_s: float = TIMEOUT_S) -> None:
    """Requires that segments were evicted, that every record is read once and in order, and that all objects are valid."""
    cluster = writer.cluster
    writer.flush()
    partitions = cluster.await_uploads(writer.topic, timeout_s)
    ends = [partition["high_watermark"] for partition in partitions]
    check(ends == writer.ends(), f"{writer.topic} ends at offsets {ends}, but {writer.ends()} records were acknowledged")
    with contextlib.closing(Reader(writer)) as reader:
        reader.read_to(writer.topic, ends)
    check(cluster.total("timberline_tier_downloaded_bytes_total"), "no records were read from the store")
    damage = verify_tier(cluster, writer.topic, "--deep", timeout_s=timeout_s)
    check(not damage, f"verify tier reported {damage}")


def check_deletion(cluster: Cluster, store: Store, topic: str, timeout_s: float = TIMEOUT_S) -> None:
    prefix = cluster.topic_prefix(PREFIX, topic)
    check(store.objects(prefix), f"there are no objects below {prefix}")
    cluster.command("topic", "delete", topic, "--yes")
    await_empty(store, prefix, timeout_s)


def await_empty(store: Store, prefix: str, timeout_s: float = TIMEOUT_S) -> None:
    wait_for(f"the deletion of the objects below {prefix}", lambda: not store.objects(prefix), timeout_s, 1)
