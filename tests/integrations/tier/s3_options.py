"""The optional S3 settings and `verify store`, on MinIO. A proxy adds the behavior of other services where a test says so."""

import base64
import hashlib
import json
import subprocess
from functools import partial
from pathlib import Path
from urllib.parse import urlencode
from xml.etree import ElementTree

from bad_input import TOPIC, await_upload_error, start_with_topic
from clients import NOISE
from fixture import (
    MIB,
    PREFIX,
    WRONG_SECRET_KEY,
    Fixture,
    check_deletion,
    check_intact,
)
from interceptor import Interceptor, Request, Response, error
from scenarios import (
    by_name,
    check_life_cycle,
    check_no_secrets,
    check_permissions,
    check_problem,
    check_recovery,
    check_restore,
    check_unusable_store,
    failed_checks,
    verify_store,
    write_large_segments,
)

from tests.common.brokers import Cluster
from tests.common.processes import TIMEOUT_S, check
from tests.common.stores import ACCESS_KEY, BUCKET, S3, SECRET_KEY

DOMAIN = "s3.localhost"
BUCKET_HOST = f"{BUCKET}.{DOMAIN}"
KMS_KEY = "tier-key"
CHECKSUM = "x-amz-checksum-sha256"
PERMISSIONS = ["s3:GetObject", "s3:ListBucket", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
DEFAULT_RETENTION = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>"
    b"<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
)


class VirtualHostedS3(S3):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.variables = {"MINIO_DOMAIN": DOMAIN}


class KmsS3(S3):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.variables = {"MINIO_KMS_SECRET_KEY": f"{KMS_KEY}:{base64.b64encode(bytes(range(32))).decode()}"}


class LockedS3(S3):
    def ensure_bucket(self, bucket: str) -> bool:
        self.request(bucket, "-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled:true")
        digest = base64.b64encode(hashlib.md5(DEFAULT_RETENTION, usedforsecurity=False).digest()).decode()
        self.request(f"{bucket}?object-lock=", "-X", "PUT", "-H", f"content-md5:{digest}", "--data-binary", "@-", body=DEFAULT_RETENTION)
        return True


def has_bucket_host() -> bool:
    """Reads the hosts file, because the resolver would send an unknown name to a DNS server."""
    entries = [line.split() for line in Path("/etc/hosts").read_text().splitlines()]
    return any(entry[:1] == ["127.0.0.1"] and BUCKET_HOST in entry for entry in entries)


def cluster_with_proxy(fixture: Fixture, store: S3, settings: dict[str, object]) -> tuple[Cluster, Interceptor]:
    proxy = fixture.enter_context(Interceptor(store.port))
    return fixture.cluster(store, 1, {"tier.endpoint": proxy.endpoint} | settings), proxy


def check_headers(store: S3, key: str, *expected: str) -> None:
    headers = store.request(f"{BUCKET}/{key}", "--head", "-H", "x-amz-checksum-mode:ENABLED").decode().lower()
    check(all(text in headers for text in expected), f"the headers of {key} lack one of {expected}: {headers}")


def virtual_hosted(fixture: Fixture) -> str:
    store = fixture.store(VirtualHostedS3)
    proxy = fixture.enter_context(Interceptor(store.port))
    endpoint = f"http://{DOMAIN}:{proxy.server_port}"
    settings = {"tier.endpoint": endpoint, "tier.virtual_hosted": "true"}
    cluster = fixture.cluster(store, 1, settings)
    check_life_cycle(fixture, store, cluster, lambda _: None)
    cluster.close()
    settings["tier.url"] = f"s3://{BUCKET}/{PREFIX}/backup"
    check_restore(fixture, store, ["--endpoint", endpoint, "--virtual-hosted"], settings)
    hosts = {request.headers["host"] for request, _ in proxy.history}
    check(hosts == {f"{BUCKET_HOST}:{proxy.server_port}"}, f"requests were sent to {hosts}")
    return f"tiering, backup, a branch and a restore send every request to {BUCKET_HOST}"


def kms(fixture: Fixture) -> str:
    store = fixture.store(KmsS3)
    cluster = fixture.cluster(store, 1, {"tier.kms_key": KMS_KEY, "tier.checksums": "true"})

    def has_plaintext() -> bool:
        # The values of the first records of every topic contain this sample.
        return any(NOISE[2000:2032] in file.read_bytes() for file in (store.directory / "s3" / BUCKET).rglob("part.*"))

    def check_encryption(_: list[str]) -> None:
        for entry in store.objects(PREFIX):
            if not entry.key.endswith(".root"):  # Superseded manifests are being deleted.
                check_headers(store, entry.key, "x-amz-server-side-encryption: aws:kms", KMS_KEY)
        check(not has_plaintext(), "MinIO's files contain unencrypted records")

    check_life_cycle(fixture, store, cluster, check_encryption)
    cluster.close()
    store.put("unencrypted", NOISE * 16)
    check(has_plaintext(), "the search of MinIO's files does not find unencrypted data")

    # Reading needs no key ID.
    settings = {"tier.kms_key": KMS_KEY, "tier.url": f"s3://{BUCKET}/{PREFIX}/backup"}
    check_restore(fixture, store, ["--endpoint", store.endpoint], settings).close()
    for entry in store.objects(f"{PREFIX}/backup"):
        check_headers(store, entry.key, "x-amz-server-side-encryption: aws:kms", KMS_KEY)
    return "tiered and backup objects are encrypted with the key, and are read back"


def wrong_kms_key(fixture: Fixture) -> str:
    store = fixture.store(KmsS3)
    cluster = fixture.cluster(store, 1, {"tier.kms_key": "absent"})
    writer = check_unusable_store(fixture, cluster, "(?i:kms)")
    check(not store.objects(PREFIX), "objects were written without the key")
    cluster.settings["tier.kms_key"] = KMS_KEY
    cluster.restart()
    check_recovery(writer)
    return "an unknown key is reported, and nothing is written without encryption"


def checksums(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster, proxy = cluster_with_proxy(fixture, store, {"tier.checksums": "true"})

    def check_stored_checksums(keys: list[str]) -> None:
        for key in keys:
            check_headers(store, key, CHECKSUM)

    check_life_cycle(fixture, store, cluster, check_stored_checksums)
    uploads = proxy.requests("PUT")
    check(any("partNumber" in request.query for request in uploads), "there was no multipart upload")
    unprotected = [request.target for request in uploads if CHECKSUM not in request.headers]
    check(not unprotected, f"these uploads had no checksum: {unprotected}")
    return f"all {len(uploads)} objects and parts were sent with a SHA-256 checksum"


def require_checksum(request: Request) -> Response | None:
    """Amazon S3 rejects these uploads if the bucket has a default retention period. MinIO accepts them."""
    if request.method != "PUT" or CHECKSUM in request.headers or "content-md5" in request.headers:
        return None
    kind = "Part" if "partNumber" in request.query else "Object"
    message = f"Content-MD5 OR x-amz-checksum- HTTP header is required for Put {kind} requests with Object Lock parameters"
    return error(400, "InvalidRequest", message)


def object_lock(fixture: Fixture) -> str:
    store = fixture.store(LockedS3)
    cluster, proxy = cluster_with_proxy(fixture, store, {})
    proxy.reject = require_checksum

    def check_locked(keys: list[str]) -> None:
        for key in keys:
            check_headers(store, key, "x-amz-object-lock-mode: compliance")

    check_life_cycle(fixture, store, cluster, check_locked)
    # A restarted broker overwrites its own object, which is locked.
    cluster.restart()
    verify_store(cluster)
    versions = ElementTree.fromstring(store.request(f"{BUCKET}?versions="))
    check(versions.find("{*}DeleteMarker") is not None, "deletion left no delete markers")
    rejected = sum(status == 400 for _, status in proxy.history)
    check(0 < rejected < 10, f"{rejected} uploads were rejected for lack of a checksum")
    return f"checksums are enabled on demand ({rejected} uploads were rejected), and overwriting and deletion succeed"


def checksums_on_demand(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster, proxy = cluster_with_proxy(fixture, store, {})
    check_intact(start_with_topic(fixture, cluster, 4 * MIB))
    check(not any(CHECKSUM in request.headers for request in proxy.requests("PUT")), "checksums were sent by default")
    proxy.reject = lambda request: require_checksum(request) if "partNumber" in request.query else None
    write_large_segments(fixture, store, cluster)
    uploads = ElementTree.fromstring(store.request(f"{BUCKET}?uploads="))
    check(uploads.find("{*}Upload") is None, "the rejected multipart upload was not aborted")
    return "a multipart upload is aborted and repeated with checksums when the store starts to require them"


def single_deletes(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster, proxy = cluster_with_proxy(fixture, store, {})
    # Some S3-compatible services lack DeleteObjects.
    proxy.reject = lambda request: error(501, "NotImplemented", "This request is not implemented.") if "delete" in request.query else None
    check_intact(start_with_topic(fixture, cluster, 4 * MIB))
    check_problem(cluster, "delete.*NotImplemented")

    cluster.stop(1)
    cluster.settings["tier.bulk_delete"] = "false"
    proxy.history.clear()
    cluster.start()
    verify_store(cluster)
    check_deletion(cluster, store, TOPIC)
    check(not any("delete" in request.query for request, _ in proxy.history), "a DeleteObjects request was sent")
    return "a store without DeleteObjects is reported, and deletion succeeds with tier.bulk_delete = false"


def temporary_credentials(store: S3, actions: list[str], bucket: str = BUCKET, region: str = "us-east-1") -> dict[str, str]:
    """Returns environment variables with credentials that allow only `actions`, on the bucket and the objects below the prefix."""
    resources = {action: f"arn:aws:s3:::{bucket}" + ("" if action == "s3:ListBucket" else f"/{PREFIX}/*") for action in actions}
    statements = [{"Effect": "Allow", "Action": [action], "Resource": [resource]} for action, resource in resources.items()]
    policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
    command = ["curl", "-sSf", "--noproxy", "*", "--aws-sigv4", f"aws:amz:{region}:sts", "--user", f"{ACCESS_KEY}:{SECRET_KEY}"]
    command += ["--data", urlencode({"Action": "AssumeRole", "Version": "2011-06-15", "Policy": policy}), f"{store.endpoint}/"]
    response = ElementTree.fromstring(subprocess.check_output(command, timeout=TIMEOUT_S))
    fields = {"AWS_ACCESS_KEY_ID": "AccessKeyId", "AWS_SECRET_ACCESS_KEY": "SecretAccessKey", "AWS_SESSION_TOKEN": "SessionToken"}
    return {name: response.findtext(".//{*}" + field, "") for name, field in fields.items()}


def permissions(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1)
    sessions = [temporary_credentials(store, PERMISSIONS)]
    cluster.variables = sessions[0]
    check_life_cycle(fixture, store, cluster, lambda _: None)

    def deny(permission: str) -> None:
        sessions.append(temporary_credentials(store, [other for other in PERMISSIONS if other != permission]))
        cluster.variables = sessions[-1]
        cluster.restart()

    check_permissions(cluster, {permission: partial(deny, permission) for permission in PERMISSIONS})
    check_no_secrets(cluster, [session[name] for session in sessions for name in ("AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")])
    return f"{len(PERMISSIONS)} permissions are sufficient, and verify store names each one that is missing"


class Unlistable(Interceptor):
    """Denies s3:ListBucket as Amazon S3 does, which then also returns 403 for a missing object. MinIO returns 404."""

    def respond(self, request: Request) -> Response:
        response = self.forward(request)
        return error(403, "AccessDenied", "Access denied.") if "list-type" in request.query or response.status == 404 else response


def unlistable_bucket(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1, {"tier.endpoint": fixture.enter_context(Unlistable(store.port)).endpoint})
    check_permissions(cluster, {"s3:ListBucket": cluster.start})
    return "verify store on a new cluster names s3:ListBucket although reads of missing objects are denied too"


def one_bad_broker(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 3)
    cluster.start()
    verify_store(cluster)
    cluster.stop(3)
    cluster.variables = store.credentials | {"AWS_SECRET_ACCESS_KEY": WRONG_SECRET_KEY}
    cluster.start()
    check_problem(cluster, "SignatureDoesNotMatch|credentials")
    failures = failed_checks(cluster)
    check({failure["broker"] for failure in failures} == {3}, f"verify store reported {failures}")
    return "verify store finds the one broker of three that has a wrong key"


def unreadable_marker(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster, proxy = cluster_with_proxy(fixture, store, {})
    writer = start_with_topic(fixture, cluster, 4 * MIB)
    check_intact(writer)
    cluster.stop(1)
    proxy.reject = lambda request: error(403, "AccessDenied", "Access denied.") if "/stores/" in request.path else None
    proxy.history.clear()
    cluster.start()
    writer.write(4 * MIB)
    await_upload_error(cluster)
    writes = [request.target for request in proxy.requests("PUT", "POST", "DELETE")]
    check(not writes, f"the broker changed the store without reading the marker: {writes}")
    check_problem(cluster, "AccessDenied")
    proxy.reject = lambda _: None
    check_recovery(writer)
    return "nothing is written while the marker object cannot be read, and uploads resume afterwards"


CASES = by_name(
    virtual_hosted,
    kms,
    wrong_kms_key,
    checksums,
    object_lock,
    checksums_on_demand,
    single_deletes,
    permissions,
    unlistable_bucket,
    one_bad_broker,
    unreadable_marker,
)
