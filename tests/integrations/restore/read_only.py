"""Read-only credentials for MinIO. Its security token service issues them, so the test needs no administration client."""

import json
import subprocess
from urllib.parse import urlencode
from xml.etree import ElementTree

from tests.common.processes import TIMEOUT_S, check
from tests.common.stores import BUCKET, S3

POLICY = {
    "Version": "2012-10-17",
    "Statement": [
        {"Effect": "Allow", "Action": ["s3:GetObject", "s3:ListBucket"], "Resource": [f"arn:aws:s3:::{BUCKET}", f"arn:aws:s3:::{BUCKET}/*"]}
    ],
}
FIELDS = {"AWS_ACCESS_KEY_ID": "AccessKeyId", "AWS_SECRET_ACCESS_KEY": "SecretAccessKey", "AWS_SESSION_TOKEN": "SessionToken"}


def credentials(store: S3) -> dict[str, str]:
    """Returns the credentials as environment variables, after checking that they cannot write."""
    form = urlencode({"Action": "AssumeRole", "Version": "2011-06-15", "Policy": json.dumps(POLICY)})
    user = ":".join(store.credentials[name] for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"))
    response = ElementTree.fromstring(curl(f"{store.endpoint}/", "sts", user, "--fail", "--data", form))
    variables = {name: response.findtext(".//{*}" + field, "") for name, field in FIELDS.items()}
    key, secret, token = variables.values()
    headers = ["-H", f"x-amz-security-token:{token}", "-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]
    error = curl(f"{store.endpoint}/{BUCKET}/probe", "s3", f"{key}:{secret}", *headers, "-X", "PUT", "--data", "probe")
    check("<Code>AccessDenied</Code>" in error, f"a write with read-only credentials returned {error!r}")
    return variables


def curl(url: str, service: str, user: str, *options: str) -> str:
    command = ["curl", "-sS", "--noproxy", "*", "--aws-sigv4", f"aws:amz:us-east-1:{service}", "--user", user, *options, url]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True).stdout
