"""The mirror behind a mock of a managed service. `tests/integrations/mirror` has a real Kafka."""

import time

import pytest

from tests.common.brokers import GRPC, KAFKA
from tests.common.gateway import FETCH, OLDEST, gateway
from tests.common.processes import spawn, wait_for


@pytest.fixture
def source(start):
    source = start()
    source.create_topic("t", 1, {})
    source.post("t", {"value": "a"})
    return source


def test_old_versions_are_used_or_reported(source, cluster):
    source.command("consume", "t", "--group", "g", "--from", "beginning", "-n", 1)
    with gateway(source.port(1, KAFKA), {FETCH: 3}) as service:
        assert "no compatible version of Fetch" in cluster.command("mirror", "--from", service.address, "--dry-run")
    with gateway(source.port(1, KAFKA), OLDEST) as service:
        assert cluster.query("mirror", "--from", service.address, "--dry-run")["differences"] == []
        cluster.command("mirror", "--from", service.address, "--until-end")
    verified = cluster.query("mirror", "--from", source.addresses(KAFKA), "--verify")
    assert (verified["records"], verified["groups"]) == (1, 1)


@pytest.mark.parametrize("kind", ["file", "command"])
def test_an_expired_token_is_replaced(source, cluster, tmp_path, kind):
    token = tmp_path / "token"
    with gateway(source.port(1, KAFKA), {}) as service:
        command = ["mirror", "--from", service.address, f"--from-token-{kind}", token if kind == "file" else f"cat {token}"]
        assert f"the token {kind}" in cluster.run(*command).stderr
        token.write_text('{"access_token": "secret"}')
        assert "expected only a token" in cluster.run(*command).stderr
        token.write_text(f"{(expiry := time.time() + 8)}\r\n")
        command += ["--from-sasl-extension", "logicalCluster=lkc-1", "--bootstrap", cluster.addresses(GRPC)]
        with spawn([cluster.binary, *command], tmp_path / "mirror.log", {}) as mirror:
            try:
                time.sleep(expiry - time.time())
                attempts = len(service.logins)
                wait_for("rejected logins", lambda: len(service.logins) > attempts + 2)
                source.post("t", {"value": "b"})
                token.write_text(str(expiry + 600))
                wait_for("the copy", lambda: cluster.api("GET /topics"))
                cluster.await_values("t", "a", "b")
            finally:
                mirror.kill()
    assert {login["logicalCluster"] for login in service.logins} == {"lkc-1"}
    assert str(expiry) not in (tmp_path / "mirror.log").read_text()


def test_a_lower_limit_on_records_is_reported(source, start):
    target = start(1, {"limits.message_bytes_max": "1200KiB"})
    for mode in "--dry-run", "--until-end", "--dry-run":
        result = target.run("mirror", "--from", source.addresses(KAFKA), mode)
        assert "the target's at most 1228800" in result.stdout + result.stderr
