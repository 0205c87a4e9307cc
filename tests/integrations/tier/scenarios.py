"""The scenarios that the tests of Azure Blob Storage, Google Cloud Storage and the S3 options share."""

import json
import re
import tarfile
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from bad_input import (
    TOPIC,
    await_log,
    await_metric,
    await_upload_error,
    check_local_reads,
    start_with_topic,
)
from clients import Writer
from fixture import (
    BINARY,
    BROKER_SETTINGS,
    MIB,
    PREFIX,
    TIERED_TOPIC,
    Fixture,
    check_deletion,
    check_intact,
)

from tests.common.brokers import HTTP, Cluster
from tests.common.processes import check, http_get, wait_for
from tests.common.stores import Store

PART_BYTES = 8 * MIB
# A segment of this size is uploaded in three parts.
LARGE_SEGMENT_BYTES = 18 * MIB
BACKUP_SETTINGS = {"backup.enable": "true", "backup.interval": "1h"}


def by_name(*cases: Callable[[Fixture], str]) -> dict[str, Callable[[Fixture], str]]:
    return {case.__name__.replace("_", "-"): case for case in cases}


def verify_store(cluster: Cluster, status: int = 0) -> str:
    """Runs `verify store` in both output formats, requires the exit status, and returns the text for people."""
    as_json, as_text = cluster.run("verify", "store", "-o", "json"), cluster.run("verify", "store")
    for result in (as_json, as_text):
        with (cluster.directory / "verify-store.log").open("a") as log:
            log.write(result.stdout)
        check(result.returncode == status, f"verify store exited with status {result.returncode}: {result.stdout}{result.stderr}")
    check(json.loads(as_json.stdout), "verify store printed an empty report")
    return as_text.stdout + as_text.stderr


def check_problem(cluster: Cluster, pattern: str) -> str:
    """Requires that `verify store` reports a problem that matches `pattern`, and returns its output."""
    report = verify_store(cluster, 3)
    check(re.search(pattern, report), f"the output of verify store does not match {pattern!r}: {report}")
    return report


def failed_checks(cluster: Cluster) -> list[dict[str, Any]]:
    """Runs `verify store`, which must find a problem. Returns the failed checks, each with the ID of its broker."""
    result = cluster.run("verify", "store", "-o", "json")
    with (cluster.directory / "verify-store.log").open("a") as log:
        log.write(result.stdout)
    check(result.returncode == 3, f"verify store exited with status {result.returncode}: {result.stdout}{result.stderr}")
    brokers = json.loads(result.stdout)["brokers"]
    return [entry | {"broker": broker["broker"]} for broker in brokers for entry in broker["checks"] if entry["error"]]


def check_permissions(cluster: Cluster, denials: Mapping[str, Callable[[], None]]) -> None:
    """Calls each function, which withdraws the permission that its key matches. `verify store` must name that permission and no other."""
    mistakes = {}
    for pattern, deny in denials.items():
        deny()
        failures = failed_checks(cluster)
        named = [failure["permission"] for failure in failures if failure["permission"]]
        if not named or not all(re.search(pattern, permission) for permission in named):
            mistakes[pattern] = failures
    check(not mistakes, f"verify store did not name only the missing permission: {json.dumps(mistakes, indent=2)}")


def check_no_secrets(cluster: Cluster, secrets: Iterable[str]) -> None:
    """Searches the logs, the output of commands, the configuration dumps and a debug bundle."""
    texts = {f"/debug/config of broker {one}": http_get(cluster.port(one, HTTP), "/debug/config") for one in cluster.processes}
    for command in (("cluster", "health"), ("topic", "describe", TOPIC), ("backup", "list")):
        texts[" ".join(command)] = cluster.run(*command, "-o", "json").stdout
    path = cluster.directory / "bundle.tar.gz"
    cluster.command("debug", "bundle", "--output", path)
    with tarfile.open(path) as bundle:
        texts |= {member.name: file.read().decode() for member in bundle if (file := bundle.extractfile(member))}
    path.unlink()
    texts |= {str(log): log.read_text() for log in cluster.directory.glob("*.log")}
    for secret in secrets:
        leaks = [name for name, text in texts.items() if secret in text]
        check(not leaks, f"a secret is in {leaks}")


def write_large_segments(fixture: Fixture, store: Store, cluster: Cluster) -> list[str]:
    """Uploads two segments in several parts each, reads them back, and returns their keys."""
    cluster.create_topic("large", 1, TIERED_TOPIC | {"segment.bytes": LARGE_SEGMENT_BYTES})
    writer = fixture.writer(cluster, "large")
    writer.write(2 * LARGE_SEGMENT_BYTES + 4 * MIB)
    check_intact(writer)
    keys = [entry.key for entry in store.objects(cluster.topic_prefix(PREFIX, "large")) if entry.size > 2 * PART_BYTES]
    check(len(keys) >= 2, f"expected two objects of more than two parts, found {keys}")
    return keys


def check_retention(fixture: Fixture, store: Store, writer: Writer) -> None:
    """Lowers the retention, and requires that the expired objects are deleted and that the other records stay readable."""
    cluster = writer.cluster
    prefix = cluster.topic_prefix(PREFIX, writer.topic)

    def stored_bytes() -> int:
        return sum(entry.size for entry in store.objects(prefix))

    check(stored_bytes() > 6 * MIB, f"only {stored_bytes()} bytes are stored")
    cluster.command("topic", "config", writer.topic, "--yes", f"--set=retention.bytes={3 * MIB}")
    wait_for("retention to delete objects", lambda: stored_bytes() < 4.5 * MIB, interval_s=1)
    fixture.reader(writer, start=writer.requested - 600).read_to(writer.topic, writer.ends())


def check_life_cycle(fixture: Fixture, store: Store, cluster: Cluster, inspect: Callable[[list[str]], None]) -> None:
    """Uploads, evicts, reads, expires and deletes records. `inspect` gets the keys of the objects that need a multipart upload."""
    writer = start_with_topic(fixture, cluster, 10 * MIB)
    check_intact(writer)
    inspect(write_large_segments(fixture, store, cluster))

    verify_store(cluster)
    root = f"{PREFIX}/{cluster.query('cluster', 'info')['cluster_id']}"
    markers = store.objects(f"{root}/stores")
    check(len(markers) == 1, f"expected one marker object, found {markers}")
    directories = {entry.key.removeprefix(root).split("/")[1] for entry in store.objects(root)}
    check(directories == {"brokers", "stores", "topics"}, f"after verify store, there are objects in {directories}")

    check_retention(fixture, store, writer)
    check_deletion(cluster, store, "large")


def check_restore(fixture: Fixture, store: Store, options: list[str], settings: Mapping[str, object] | None = None) -> Cluster:
    """Reads a lost cluster's restore point with every command. `options` locate the store. Returns the restored cluster."""
    source, target = (fixture.cluster(store, 1, {**BACKUP_SETTINGS, **(settings or {})}) for _ in range(2))
    url = source.settings["tier.url"]
    tiered = start_with_topic(fixture, source, 5 * MIB)
    source.create_topic("local", 2, {})
    writers = [tiered, fixture.writer(source, "local", 2, seed=1)]
    writers[1].write(2 * MIB)
    source.await_uploads(TOPIC)
    source.command("backup", "create")
    source.command("backup", "verify", "--deep")
    source.close()

    def check_records(cluster: Cluster) -> None:
        for writer in writers:
            writer.cluster = cluster
            ends = [partition["high_watermark"] for partition in cluster.partitions(writer.topic)]
            check(ends == writer.ends(), f"{writer.topic} was restored up to offsets {ends} instead of {writer.ends()}")
            fixture.reader(writer).read_to(writer.topic, ends)

    check(source.query("backup", "list", url, *options)["points"], "backup list found no restore point")
    source.command("backup", "verify", url, "--deep", *options)

    # The branch listens on the same ports as the first broker of a Cluster.
    branch = Cluster(fixture.directory / "branch", 1, BINARY, {}, store.credentials | {"XDG_STATE_HOME": str(fixture.directory / "branch")})
    directory, before = branch.directory / "data", store.objects(PREFIX)
    fixture.callback(branch.run, "dev", "down", "--dir", directory)
    broker_options = [f"--set={key}={value}" for key, value in BROKER_SETTINGS.items()]
    branch.command("branch", url, *options, "--dir", directory, "--base-port", branch.base_port, "--detach", *broker_options)
    check_records(branch)
    branch.command("dev", "down", "--dir", directory)
    check(store.objects(PREFIX) == before, "the branch changed the store")

    target.start()
    target.command("cluster", "restore", url, "--force", "--wait")
    check_records(target)
    target.command("backup", "create")
    target.command("backup", "verify", "--deep")
    return target


def check_unusable_store(fixture: Fixture, cluster: Cluster, pattern: str) -> Writer:
    """Starts a cluster that cannot use its store. Requires errors that match `pattern`, and that the records stay on the broker."""
    writer = start_with_topic(fixture, cluster, 4 * MIB)
    await_metric(cluster, "timberline_tier_available", 0)
    await_log(cluster, pattern)
    await_upload_error(cluster, pattern)
    check_problem(cluster, pattern)
    check_local_reads(fixture, writer)
    return writer


def check_recovery(writer: Writer) -> None:
    await_metric(writer.cluster, "timberline_tier_available", 1)
    check_intact(writer)
    verify_store(writer.cluster)
