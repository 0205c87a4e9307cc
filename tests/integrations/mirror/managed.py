"""Reads a real Kafka as if it were a managed service: managed.py TIMBERLINE PLAIN_PORT OAUTH_PORT"""

import base64
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from tests.common.gateway import OLDEST, gateway

LIFETIME_S = 5


def unsigned_token() -> bytes:
    parts = {"alg": "none"}, {"sub": "mirror", "exp": time.time() + LIFETIME_S}
    return b"".join(base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") + b"." for part in parts)


def main(binary: str, plain_port: str, oauth_port: str) -> None:
    client, mirror = {"bootstrap.servers": f"127.0.0.1:{plain_port}"}, [binary, "mirror", "--topic", "managed", "--from"]
    admin, producer = AdminClient(client), Producer(client)
    admin.create_topics([NewTopic("managed", 1)])["managed"].result()
    with tempfile.TemporaryDirectory() as directory:
        token = Path(directory) / "token"
        token.write_bytes(unsigned_token())
        with subprocess.Popen([*mirror, f"127.0.0.1:{oauth_port}", "--from-token-file", token, "--from-sasl-extension", "pool=a"]) as running:
            try:
                for _ in range(3 * LIFETIME_S):
                    producer.produce("managed", "a")
                    time.sleep(1)
                    token.write_bytes(unsigned_token())
            finally:
                running.terminate()
    assert running.returncode == 0
    assert subprocess.check_output([binary, "consume", "managed", "--until-end"]).count(b"a") > 2 * LIFETIME_S
    producer.produce("managed", "b")
    assert producer.flush(30) == 0
    with gateway(int(plain_port), OLDEST) as service:
        subprocess.run([*mirror, service.address, "--until-end"], check=True)
    subprocess.run([*mirror, client["bootstrap.servers"], "--verify"], check=True)
    print("ok: expiring tokens and old versions")


if __name__ == "__main__":
    main(*sys.argv[1:])
