"""`timberline registry import`."""

import shutil

import pytest

from tests.integrations.registry.clients import decoded
from tests.integrations.registry.servers import APICURIO_PATH, apicurio, record


def test_a_forced_import_changes_nothing_that_exists(start):
    source, target = start(), start()
    for cluster in (source, target):
        cluster.register("a", "int")
    source.command("schema", "delete", "a", "--yes")
    source.register("b", "long")
    target.command("schema", "compatibility", "--set", "full")
    target.command("registry", "import", source.urls(), "--force")
    assert (target.rest("GET", "/subjects"), target.command("schema", "compatibility")) == (["a", "b"], "FULL\n")
    assert target.rest("GET", "/config/b") == {"compatibilityLevel": "BACKWARD"}
    assert source.register("c", "float") == target.register("d", "double")
    assert "nothing was changed" in target.run("registry", "import", source.urls(), "--force").stderr
    assert target.query("registry", "status")["mode"] == "READWRITE"


def test_an_import_gives_no_id_another_meaning(start):
    source, target = start(), start()
    command = ["registry", "import", source.urls(), "--force"]
    for cluster, version in ((source, 1), (target, 2)):
        cluster.register("m", record("M", a="int", b="int"))
        cluster.register("m", record("M", b="int", a="int"))
        cluster.register("o", ["M"], references=[{"name": "M", "subject": "m", "version": version}])
    assert "belongs to another schema" in target.run(*command).stderr
    target.rest("DELETE", "/subjects/o")
    target.rest("DELETE", "/subjects/o?permanent=true")
    assert "--reuse-ids" in target.run(*command).stderr
    target.rest("PUT", "/mode?force=true", {"mode": "IMPORT"})
    assert "--reuse-ids" in target.run(*command).stderr
    target.rest("PUT", "/mode", {"mode": "READONLY"})
    assert "read-only" in target.run(*command, "--reuse-ids").stderr
    target.rest("DELETE", "/mode")
    assert target.query(*command, "--reuse-ids")["versions"] == 1


def test_a_repeated_import_keeps_nothing_that_the_source_has_removed(start):
    source, target = start(), start()
    source.register("a", "int")
    target.rest("PUT", "/mode", {"mode": "IMPORT"})
    target.register("a", "int", id=1)
    target.register("a", "long", id=2)
    source.register("b", "int")
    target.rest("PUT", "/config/b", {"compatibility": "NONE"})
    assert "version 2 of a" in target.run("registry", "import", source.urls()).stderr
    target.rest("DELETE", "/subjects/a/versions/2")
    target.rest("DELETE", "/subjects/a/versions/2?permanent=true")
    source.rest("DELETE", "/subjects/a")
    source.rest("PUT", "/mode/b", {"mode": "READONLY_OVERRIDE"})
    target.command("registry", "import", source.urls(), "--force")
    assert (target.rest("GET", "/subjects"), target.rest("GET", "/mode/b")) == (["b"], {"mode": "READONLY_OVERRIDE"})
    assert target.command("schema", "compatibility", "b") == "BACKWARD\n"


@pytest.mark.skipif(not shutil.which("mvn"), reason="Maven is not installed")
def test_apicurio_is_imported(cluster):
    with apicurio(cluster) as port:
        url = f"http://127.0.0.1:{port}{APICURIO_PATH}"
        for kind, text in [
            ("avro", '{"type": "record", "name": "R", "fields": [{"name": "n", "type": "int"}]}'),
            ("protobuf", 'syntax = "proto3"; message R { int32 n = 1; }'),
            ("json", '{"$schema": "http://json-schema.org/draft-07/schema#", "type": "object"}'),
        ]:
            cluster.create_topic(kind, 1, {})
            assert cluster.run("schema", "register", f"{kind}-value", "-", "--type", kind, "--registry-url", url, stdin=text).stderr == ""
            assert cluster.run("produce", kind, "--encode", "--registry-url", url, stdin='{"n": 1}').stderr == ""
        assert cluster.query("registry", "import", url) == {"subjects": 3, "versions": 3}
    for kind in ("avro", "protobuf", "json"):
        assert decoded(cluster, kind) == [{"n": 1}]


def test_an_import_warns_of_an_unusable_schema(start):
    source, target = start(), start()
    source.rest("PUT", "/mode", {"mode": "IMPORT"})
    source.register("a", "unknown", id=1)
    assert "schema 1 is served, but cannot be used" in target.run("registry", "import", source.urls()).stderr


def test_an_import_respects_the_mode_of_an_existing_subject(start):
    source, target = start(), start()
    for cluster in (source, target):
        cluster.register("a", "int")
    source.register("a", "long")
    target.rest("PUT", "/mode/a", {"mode": "READONLY"})
    assert "allows no import" in target.run("registry", "import", source.urls(), "--force").stderr
    assert target.query("registry", "status")["mode"] == "READWRITE"
    target.rest("DELETE", "/mode/a")
    source.rest("PUT", "/mode/a", {"mode": "READONLY"})
    target.command("registry", "import", source.urls(), "--force")
    assert target.register("a", "double") == 3


def test_an_import_of_reused_ids_can_be_repeated(start):
    source, target = start(), start()
    for cluster in (source, target):
        cluster.register("a", "int")
        cluster.rest("DELETE", "/subjects/a")
    target.rest("DELETE", "/subjects/a?permanent=true")
    target.rest("PUT", "/mode", {"mode": "IMPORT"})
    target.register("a", "int", id=1)
    target.command("registry", "import", source.urls(), "--reuse-ids")
    assert target.rest("GET", "/subjects") == []


def test_an_unfinished_import_meets_no_other_ids(start):
    source, target = start(), start()
    source.register("a", "int")
    target.rest("PUT", "/mode/own", {"mode": "READWRITE"})
    target.rest("PUT", "/mode", {"mode": "IMPORT", "maxId": 1})
    assert "mode IMPORT" in target.run("schema", "register", "own", "-", "--type", "avro", stdin='"long"').stderr
    target.command("registry", "demote")
    target.command("registry", "promote")
    for _ in range(2):
        assert "--reuse-ids" in target.run("registry", "import", source.urls()).stderr
        target.rest("PUT", "/config", {"compatibility": "FULL"})


def test_an_id_that_was_imported_and_deleted_is_not_reused(start):
    source, target = start(), start()
    source.register("a", "int")
    target.rest("PUT", "/mode", {"mode": "IMPORT"})
    target.register("b", "long", id=1)
    target.rest("DELETE", "/subjects/b")
    target.rest("DELETE", "/subjects/b?permanent=true")
    assert "--reuse-ids" in target.run("registry", "import", source.urls()).stderr
