"""IDs across brokers, failures and moves."""

from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, Producer

from tests.common.brokers import GRPC, KAFKA
from tests.common.processes import spawn, wait_for
from tests.integrations.registry.clients import CONTENT, decoded, framed, producer, send
from tests.integrations.registry.servers import call, record


def test_a_new_id_resolves_on_every_broker_immediately(start):
    cluster = start(3)

    def register(number):
        schema_id = cluster.register(f"s{number}", record(f"R{number}"), broker=number % 3 + 1)
        for broker in cluster.brokers:
            assert f'"R{number}"' in cluster.rest("GET", f"/schemas/ids/{schema_id}", broker=broker)["schema"]
        return schema_id

    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(register, range(60))) == list(range(1, 61))
    last = cluster.leader()
    cluster.kill(*set(cluster.brokers) - {last})
    assert call(cluster.registry_port(last), "GET", "/schemas/ids/60")[0] == 200
    assert call(cluster.registry_port(last), "GET", "/schemas/ids/61")[0] == 503


def content(cluster):
    return [cluster.rest("GET", path) for path in ("/schemas", "/schemas?deleted=true", "/config/a")]


def test_ids_survive_failover_import_mirror_and_restore(start, tmp_path_factory):
    source = start(3, {"tier.url": tmp_path_factory.mktemp("store"), "backup.pause_max": "1s"})
    source.register("z", record("Base"))
    source.register("a", ["Base"], references=[{"name": "Base", "subject": "z", "version": 1}])
    source.command("schema", "compatibility", "a", "--set", "none")
    source.register("a", "int")
    source.command("schema", "delete", "a", "--version", 2, "--yes")
    highest = source.register("gone", "long")
    source.command("schema", "delete", "gone", "--yes")
    source.command("schema", "delete", "gone", "--permanent", "--yes")
    expected = content(source)
    source.kill(source.leader())
    source.start()

    imported = start()
    imported.command("registry", "import", source.urls().split(",")[0])

    mirrored = start()
    command = [source.binary, "mirror", "--from", source.addresses(KAFKA), "--bootstrap", mirrored.addresses(GRPC)]
    with spawn(command, mirrored.directory / "mirror.log", {}) as mirror:
        try:
            records = source.command("consume", "_schemas", "-e")
            wait_for("the copy", lambda: mirrored.run("consume", "_schemas", "-e").stdout == records)
        finally:
            mirror.kill()
    assert mirrored.query("registry", "enable") == {"role": "follower"}
    mirrored.command("registry", "promote")

    wait_for("a restore point", lambda: source.run("backup", "create").returncode == 0)
    restored = start(1, {"tier.url": tmp_path_factory.mktemp("store")})
    restored.command("cluster", "restore", source.query("backup", "list")["url"], "--force", "--wait")
    plan = restored.run("topic", "restore", "_schemas", "--as", "_copy", "--from", source.query("backup", "list")["url"], "--dry-run")
    assert "may mean other schemas" in plan.stdout + plan.stderr
    restored.command("topic", "restore", "_schemas", "--as", "_copy")
    assert restored.query("registry", "status")["topic"] == "_schemas"

    for cluster in (source, imported, mirrored, restored):
        assert content(cluster) == expected
    for cluster in (source, imported, mirrored):
        assert cluster.register("new", "float") == highest + 1
    # The source has just assigned an ID that the restore point lacks.
    assert restored.register("new", "double") == highest + 100_001


def test_a_followed_topic_is_taken_over_only_when_that_is_safe(cluster):
    cluster.create_topic("_schemas", 1, {})
    assert call(cluster.registry_port(), "GET", "/subjects")[0] == 503
    assert "cleanup.policy=compact" in cluster.run("registry", "enable").stderr
    cluster.command("topic", "config", "_schemas", "--set", "cleanup.policy=compact", "--yes")
    cluster.command("registry", "enable")
    other, key = producer(cluster), '{"keytype": "SCHEMA", "subject": "a", "version": 1, "magic": 1}'
    send(other, "_schemas", '{"id": 7, "schema": "\\"int\\""}', key=key)
    send(other, "_schemas", "{}", key='{"keytype": "CONTEXT"}')
    assert cluster.register("a", "int") == 7
    assert call(cluster.registry_port(), "DELETE", "/subjects/a")[1]["error_code"] == 42205

    member = Consumer({"bootstrap.servers": cluster.addresses(KAFKA), "group.id": "schema-registry"})
    member.subscribe(["_schemas"])
    wait_for("the member", lambda: member.poll(0.1) is None and member.assignment())
    assert "still running" in cluster.run("registry", "promote", "--force").stderr
    member.close()
    assert "CONTEXT" in cluster.run("registry", "promote").stderr
    cluster.command("registry", "promote", "--force")

    assert send(other, "_schemas", None, key=key)[0] is not None
    for command in (["delete", "_schemas", "--yes"], ["config", "_schemas", "--set", "retention.ms=1"]):
        assert "belongs to the schema registry" in cluster.run("topic", *command).stderr
    assert cluster.register("a", "long") == 8
    cluster.command("registry", "demote")
    assert send(other, "_schemas", None, key=key) == [None]
    assert cluster.rest("GET", "/subjects/a/versions") == [2]


def test_a_promotion_needs_every_schema_committed_and_usable(cluster):
    cluster.create_topic("_schemas", 1, {"cleanup.policy": "compact"})
    cluster.command("registry", "enable")
    other = Producer({"bootstrap.servers": cluster.addresses(KAFKA), "transactional.id": "other"})
    other.init_transactions(60)
    other.begin_transaction()
    send(other, "_schemas", '{"id": 7, "schema": "unparsable"}', key='{"keytype": "SCHEMA", "subject": "a", "version": 1}')
    assert "open transaction" in cluster.run("registry", "promote", "--force", "--request-timeout", "8s").stderr
    other.commit_transaction(60)
    wait_for("the commit", lambda: cluster.run("registry", "status").returncode == 0)
    assert "schema 7" in cluster.run("registry", "promote").stderr


def test_a_disabled_registry_is_not_replaced_by_a_new_one(cluster):
    cluster.command("registry", "enable", "--topic", "own")
    cluster.register("t-value", "int")
    cluster.command("registry", "demote")
    assert "registry disable" in cluster.run("topic", "delete", "own", "--yes").stderr
    cluster.command("registry", "disable")
    assert call(cluster.registry_port(), "POST", "/subjects/b/versions", {"schema": '"long"'})[0] == 503
    assert "--topic own" in cluster.run("registry", "enable").stderr
    cluster.create_topic("t", 1, CONTENT)
    client = producer(cluster)
    client.produce("t", framed(1, b"\2"))
    wait_for("the warning", lambda: "accept no records" in cluster.run("cluster", "health").stdout)
    cluster.command("registry", "enable", "--topic", "own")
    assert client.flush(60) == 0
    assert decoded(cluster, "t") == [1]
    assert "--force" in cluster.run("registry", "disable").stderr
    cluster.command("registry", "disable", "--force")


def test_everything_waits_for_the_feature_level(start):
    cluster = start(1, {"cluster.bootstrap_level": 11})
    commands = ["registry enable", "topic create t --config schema.validation.value=id", "acl add ann read subject:a --prepare"]
    for command in commands:
        assert "feature level 12" in cluster.run(*command.split()).stderr
    cluster.command("cluster", "level", "--raise", 12, "--yes")
    for command in commands:
        cluster.command(*command.split())


def test_ids_are_skipped_after_each_trim(cluster):
    ids = [cluster.register("a", "int")]
    for _ in range(2):
        cluster.command("registry", "demote")
        cluster.command("topic", "trim", "_schemas", "--all", "--yes")
        cluster.command("registry", "promote")
        ids.append(cluster.register("a", "int"))
    assert ids == [1, 200_002, 400_003]


def test_a_restored_topic_is_not_replaced_by_a_new_registry(start, tmp_path_factory):
    cluster = start(1, {"tier.url": tmp_path_factory.mktemp("store"), "backup.pause_max": "1s"})
    cluster.command("registry", "enable", "--topic", "own")
    cluster.register("a", "int")
    wait_for("a restore point", lambda: cluster.run("backup", "create").returncode == 0)
    cluster.command("topic", "restore", "own", "--as", "copy", "--wait")
    cluster.command("registry", "disable")
    cluster.command("topic", "delete", "own", "--yes")
    assert call(cluster.registry_port(), "POST", "/subjects/b/versions", {"schema": '"long"'})[0] == 503


def test_one_text_has_a_guid_for_each_format(cluster):
    ids = [cluster.register(kind, {"type": "array", "items": {"type": "string", "a": 1}}, schemaType=kind) for kind in ("AVRO", "JSON")]
    headers = {"Confluent-Accept-Unknown-Properties": "true"}
    assert len({call(cluster.registry_port(), "GET", f"/schemas/ids/{one}", **headers)[1]["guid"] for one in ids}) == 2


def test_an_empty_topic_is_not_promoted_beside_an_earlier_registry(cluster):
    cluster.register("a", "int")
    cluster.command("registry", "disable")
    cluster.create_topic("new", 1, {"cleanup.policy": "compact"})
    cluster.command("registry", "enable", "--topic", "new")
    assert "_schemas has also been" in cluster.run("registry", "promote").stderr
    cluster.command("registry", "disable")
    assert "_schemas, new" in cluster.run("schema", "list").stderr


def test_the_ids_of_a_deleted_registry_are_not_assigned_again(cluster):
    ids = []
    for _ in range(3):
        ids.append(cluster.register("a", "int"))
        cluster.command("registry", "disable")
        cluster.command("topic", "delete", "_schemas", "--yes")
        assert cluster.rest("GET", "/mode?fetchMaxId=true")["maxId"] == ids[-1] + 100_000
    assert ids == [1, 100_002, 200_003]
