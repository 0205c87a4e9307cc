"""The layouts of docs/operating/regions.md. Each has two services, and a cluster can only read the other cluster's objects.

Only S3's replication has a delay here. Azurite's secondary endpoint serves the primary's data, and fake-gcs-server has no regions. Both
lose their data when they are killed, so they outlive the lost cluster. `unreplicated_points` is a model of a dual-region bucket
during an outage, whose status code and listings are assumptions.
"""

import base64
import contextlib
import hmac
import json
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from urllib.parse import urlencode
from xml.etree import ElementTree

from azure_blob import signatures
from fixture import PREFIX, TIERED_TOPIC, Fixture
from gcs_adapter import Adapter
from interceptor import error
from s3_options import PERMISSIONS, temporary_credentials
from scenarios import by_name, check_no_secrets

from tests.common.brokers import Cluster
from tests.common.processes import check, spawn, wait_for
from tests.common.stores import S3, Azure, Gcs, Store, http_request, shell_function

TOPIC = "orders"
NAMES = ("east", "west")
BACKUP = {"backup.enable": "true", "backup.interval": "2s"}
# Takes the number of a restore point that has all records, lasts while a region is lost, and yields the options for `standby failover`.
Outage = Callable[[int], contextlib.AbstractContextManager[None]]


class RegionalS3(S3):
    """Rejects requests that are signed for another region."""

    def __init__(self, directory: Path, region: str) -> None:
        super().__init__(directory)
        self.region, self.variables = region, {"MINIO_SITE_REGION": region}

    def request(self, path: str, *options: str, body: bytes = b"") -> bytes:
        return super().request(path, "--aws-sigv4", f"aws:amz:{self.region}:s3", *options, body=body)

    def etags(self, bucket: str) -> dict[str, str]:
        page = ElementTree.fromstring(self.request(bucket))
        check(page.findtext("{*}IsTruncated") != "true", f"the listing of {bucket} has several pages")
        return {entry.findtext("{*}Key", ""): entry.findtext("{*}ETag", "") for entry in page.iterfind("{*}Contents")}


class Account(Azure):
    """A storage account with a key of its own, and one container. Both have the name of the directory."""

    def start(self) -> None:
        self.name = self.directory.name
        self.key = f"the key of {self.name}".encode()
        self.endpoint = f"http://127.0.0.1:{self.port}/{self.name}"
        self.credentials = {"AZURE_STORAGE_ACCOUNT_KEY": base64.b64encode(self.key).decode()}
        self.process = spawn(shell_function("serve_azure", self.directory, self.port, self.name, *self.credentials.values()), self.log, {})
        token = {"sp": "c", "ss": "b", "srt": "c", "se": self.SAS_EXPIRY, "sv": self.SAS_VERSION}
        token["sig"] = self.signature(self.name, "c", "b", "c", "", self.SAS_EXPIRY, "", "", self.SAS_VERSION, "", "")
        target = f"/{self.name}/{self.name}?restype=container&{urlencode(token)}"
        wait_for("Azurite", lambda: http_request(self.port, "PUT", target) == b"")

    def signature(self, *lines: str) -> str:
        return base64.b64encode(hmac.digest(self.key, "\n".join(lines).encode(), "sha256")).decode()

    def reader_token(self) -> str:
        signature = self.signature("rl", "", self.SAS_EXPIRY, f"/blob/{self.name}/{self.name}", "", "", "", self.SAS_VERSION, "c", *[""] * 7)
        return urlencode({"sv": self.SAS_VERSION, "sr": "c", "sp": "rl", "se": self.SAS_EXPIRY, "sig": signature})


def started[S: Store](fixture: Fixture, store: S) -> S:
    fixture.callback(store.kill)
    store.start()
    return store


def credentials_file(path: Path, variables: Mapping[str, str]) -> Path:
    path.touch(0o600)
    path.write_text("".join(f'{name} = "{value}"\n' for name, value in variables.items()))
    return path


def other_store(url: str, endpoint: str, credentials: Path, **options: str) -> dict[str, object]:
    settings = {"url": url, "endpoint": endpoint, "credentials": "file", "credentials_file": credentials, **options}
    return {f"other_store.{key}": value for key, value in settings.items()}


@contextlib.contextmanager
def replication(source: RegionalS3, bucket: str, destination: RegionalS3) -> Iterator[None]:
    """Copies new objects and deletions to the bucket's replica in the background, whenever both services are up."""
    stopped = threading.Event()

    def copy() -> None:
        copied: dict[str, str] = {}
        while not stopped.wait(1):
            with contextlib.suppress(ConnectionError):
                current = source.etags(bucket)
                for key, etag in current.items() - copied.items():
                    body = source.request(f"{bucket}/{key}")
                    destination.request(f"{bucket}-replica/{key}", "-X", "PUT", "--data-binary", "@-", body=body)
                    copied[key] = etag
                for key in copied.keys() - current.keys():
                    destination.request(f"{bucket}-replica/{key}", "-X", "DELETE")
                    del copied[key]

    thread = threading.Thread(target=copy)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def no_outage(_: int) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext()


@contextlib.contextmanager
def stopped_store(store: Store, _: int) -> Iterator[None]:
    store.kill()
    yield
    store.start()


@contextlib.contextmanager
def unreplicated_points(adapter: Adapter, point: int) -> Iterator[None]:
    """The objects that were written after the point are still listed, but cannot be read."""
    paths = [request.path for request in adapter.requests("PUT")]
    position = next(index for index, path in enumerate(paths) if f"/points/{point:012}-" in path)
    lost = set(paths[position + 1 :])
    adapter.reject = lambda request: error(503, "ServiceUnavailable", "The region is down.") if request.path in lost else None
    yield
    adapter.reject = lambda _: None


def await_status(cluster: Cluster, role: str, point: int = 0) -> None:
    """Waits until the cluster has the role and no problem, and has verified the point."""

    def is_reached() -> bool:
        result = cluster.run("standby", "status", "-o", "json")
        (cluster.directory / "status.log").write_text(result.stdout)
        status = json.loads(result.stdout or "{}")
        return result.returncode == 0 and status["role"] == role and (status["verified_point"] or {}).get("number", 0) >= point

    wait_for(f"{cluster.directory.name} to be a ready {role}", is_reached, interval_s=0.5)


def check_round_trip(east: Cluster, west: Cluster, secrets: list[str], outage: Outage = no_outage) -> None:
    """Pairs the clusters, fails over to west, and switches back."""
    records: list[str] = []

    def write(cluster: Cluster) -> None:
        lines = [f"{len(records) + number:04000}\n" for number in range(800)]
        result = cluster.run("produce", TOPIC, stdin="".join(lines))
        check(result.returncode == 0, f"produce failed: {result.stderr}")
        records.extend(lines)

    def check_records(cluster: Cluster) -> None:
        found = cluster.command("consume", TOPIC, "--until-end").splitlines(keepends=True)
        check(found == records, f"{cluster.directory.name} has {len(found)} records, which differ from the {len(records)} written")

    east.start()
    west.start()
    east.create_topic(TOPIC, 1, TIERED_TOPIC)
    write(east)
    east.query("backup", "create")
    # These commands fail until the first objects have been replicated.
    wait_for("standby follow", lambda: west.run("standby", "follow", west.settings["other_store.url"]).returncode == 0, 30, 1)
    url = f"{east.settings['other_store.url']}/{west.query('cluster', 'info')['cluster_id']}"
    wait_for("standby register", lambda: east.run("standby", "register", url).returncode == 0, 30, 1)
    await_status(east, "primary")
    write(east)
    point = east.query("backup", "create")["number"]
    await_status(west, "standby", point + 1)

    east.kill(1)
    with outage(point):
        west.command("standby", "failover", "--yes")
        check_records(west)
        write(west)
        west.command("backup", "status", "--wait")

    east.launch(1)
    await_status(east, "standby")
    await_status(west, "primary")
    write(west)
    west.command("standby", "switchover", "--yes")
    write(east)
    check_records(east)
    await_status(west, "standby", east.query("backup", "create")["number"])
    for cluster in (east, west):
        check_no_secrets(cluster, secrets)


def check_s3(fixture: Fixture, is_replicated: bool) -> None:
    regions = zip(NAMES, ("us-east-2", "us-west-2"), strict=True)
    stores = [started(fixture, RegionalS3(fixture.directory / name, region)) for name, region in regions]
    clusters, secrets = [], []
    for name, store in zip(NAMES, stores, strict=True):
        store.ensure_bucket(name)
    for name, other_name, store, other in zip(NAMES, NAMES[::-1], stores, stores[::-1], strict=True):
        service, bucket = (store, f"{other_name}-replica") if is_replicated else (other, other_name)
        service.ensure_bucket(bucket)
        if is_replicated:
            fixture.enter_context(replication(other, other_name, store))
        reader = temporary_credentials(service, ["s3:GetObject", "s3:ListBucket"], bucket, service.region)
        file = credentials_file(store.directory / "other-store", reader)
        settings = other_store(f"s3://{bucket}/{PREFIX}", service.endpoint, file, region=service.region)
        cluster = fixture.cluster(store, 1, BACKUP | settings | {"tier.url": f"s3://{name}/{PREFIX}", "tier.region": store.region})
        cluster.variables = temporary_credentials(store, PERMISSIONS, name, store.region)
        clusters.append(cluster)
        secrets += [reader["AWS_SECRET_ACCESS_KEY"], reader["AWS_SESSION_TOKEN"]]
    check_round_trip(*clusters, secrets, partial(stopped_store, stores[0]) if is_replicated else no_outage)


def s3_replicas(fixture: Fixture) -> str:
    check_s3(fixture, is_replicated=True)
    return "each cluster reads a replica in its own region; the failover succeeds while the other region's MinIO is down"


def s3_direct(fixture: Fixture) -> str:
    check_s3(fixture, is_replicated=False)
    return "each cluster reads the other's bucket with another endpoint, region and key"


def gcs(fixture: Fixture) -> str:
    stores = [started(fixture, Gcs(fixture.directory / name)) for name in NAMES]
    readers = [store.generate_key("reader") for store in stores]
    adapters, clusters = [], []
    for name, store, reader in zip(NAMES, stores, readers, strict=True):
        store.create_bucket(name)
        adapters.append(fixture.enter_context(Adapter(store.port, store.key_file, reader)))
        store.endpoint = adapters[-1].endpoint
    for name, other_name, store, other, reader in zip(NAMES, NAMES[::-1], stores, stores[::-1], readers[::-1], strict=True):
        settings = other_store(f"gs://{other_name}/{PREFIX}", other.endpoint, reader)
        settings |= {"tier.url": f"gs://{name}/{PREFIX}", "backup.replication_delay": "15m"}
        clusters.append(fixture.cluster(store, 1, BACKUP | settings))
    secrets = [json.loads(reader.read_text())["private_key"].splitlines()[10] for reader in readers]
    check_round_trip(*clusters, secrets, partial(unreplicated_points, adapters[0]))
    return "each cluster reads the other's bucket with a service account that can only get and list objects"


def azure(fixture: Fixture) -> str:
    stores = [started(fixture, Account(fixture.directory / name)) for name in NAMES]
    clusters = []
    for store, other in zip(stores, stores[::-1], strict=True):
        file = credentials_file(store.directory / "other-store", {"AZURE_STORAGE_SAS_TOKEN": other.reader_token()})
        settings = other_store(f"az://{other.name}/{PREFIX}", f"{other.endpoint}-secondary", file, account=other.name)
        settings |= {"tier.url": f"az://{store.name}/{PREFIX}", "tier.account": store.name}
        clusters.append(fixture.cluster(store, 1, BACKUP | settings))
    check_round_trip(*clusters, signatures(*(store.reader_token() for store in stores)))
    return "each cluster reads the secondary endpoint of the other's account with a SAS that can only read and list"


CASES = by_name(s3_replicas, s3_direct, gcs, azure)
