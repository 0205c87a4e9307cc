"""Delayed delivery with the mirror."""


import json
import random
import re

import pytest

from tests.common.brokers import GRPC, KAFKA
from tests.common.processes import spawn, wait_for
from tests.integrations.delays.support import DAY_MS, half_delivered, now_ms


def test_a_mirror_continues_where_its_source_has_paused(start):
    source, target = start(), start()
    half_delivered(source)
    source.with_delays("running")
    source.create_topic("fixed", 1, {"delivery.delay.ms": 2000})
    source.post("fixed", {"value": "withheld"})
    target.command("mirror", "--from", source.addresses(KAFKA), "--until-end")
    assert target.query("delay", "show", "running")["paused"]
    target.await_waiting("t", 2)
    target.command("delay", "resume", "t")
    target.await_values("t", "first", "second")
    target.await_values("fixed", "withheld")


def test_a_mirror_refuses_a_replaced_delay_topic(start):
    source, target = start(), start()
    mirror = ["mirror", "--from", source.addresses(KAFKA)]
    half_delivered(source)
    target.command(*mirror, "--until-end")
    source.command("topic", "delete", "t-delayed", "--yes")
    source.command("delay", "enable", "t")
    source.post("t", {"value": "new", "delay": "1h"})
    assert "Delete the copy" in target.run(*mirror, "--dry-run").stdout
    assert target.run(*mirror, "--until-end").returncode != 0
    target.command("topic", "delete", "t-delayed", "--yes")
    target.command(*mirror, "--until-end")
    target.await_waiting("t", 1)
    target.command("delay", "resume", "t")
    assert "both clusters" in target.run(*mirror, "--dry-run").stdout
    assert "not selected" in target.run(*mirror, "--dry-run", "--topic", "t").stdout


def test_commands_warn_of_waiting_records(start):
    source, target = start(), start()
    mirror = ["mirror", "--from", source.addresses(KAFKA), "--until-end"]
    half_delivered(source)
    assert "stay" in source.run("topic", "delete", "t", "--dry-run").stderr
    assert "never delivered" in source.run("topic", "delete", "t-delayed", "--dry-run").stderr
    assert "not selected" in target.run(*mirror, "--topic", "t").stderr
    target.command("delay", "enable", "t")
    assert " 0 records copied" in target.run(*mirror).stdout
    target.command("topic", "delete", "t-delayed", "--yes")
    target.command(*mirror)
    source.command("topic", "trim", "t-delayed", "--before", 1, "--yes")
    assert "may deliver those that were cancelled" in target.run(*mirror).stderr


def test_a_stopping_mirror_copies_a_new_delay(start, tmp_path):
    source, target = start(), start()
    source.create_topic("t", 1, {})
    command = [target.binary, "mirror", "--from", source.addresses(KAFKA), "--bootstrap", target.addresses(GRPC), "--topic", "t"]
    with spawn(command, tmp_path / "mirror.log", {}) as mirror:
        try:
            wait_for("the copy", lambda: target.api("GET /topics"))
            source.command("topic", "config", "t", "--set", "delivery.delay.ms=5000")
            source.command("delay", "enable", "t")
        finally:
            mirror.terminate()
    assert target.query("delay", "show", "t")["delay_ms"] == 5000
    assert "not selected" in (tmp_path / "mirror.log").read_text()


def test_a_killed_mirror_resumes_while_its_copy_is_withheld(start, tmp_path):
    source, target = start(), start()
    source.create_topic("t", 1, {})
    target.create_topic("t", 1, {"delivery.delay.ms": DAY_MS})
    source.post("t", {"value": "first"})
    mirror = ["mirror", "--from", source.addresses(KAFKA)]
    with spawn([target.binary, *mirror, "--bootstrap", target.addresses(GRPC)], tmp_path / "mirror.log", {}) as killed:
        try:
            wait_for("the copy", lambda: target.api("GET /topics/t/delays")["withheld"], 60, 0.02)
        finally:
            killed.kill()
    source.post("t", {"value": "second"})
    target.command(*mirror, "--until-end")
    target.command(*mirror, "--verify")
    assert target.values("t") == []
    target.command("topic", "config", "t", "--set", "delivery.delay.ms=1")
    target.await_values("t", "first", "second")


def test_a_mirror_reports_delays_that_it_cannot_preserve(start):
    source, target = start(), start()
    source.create_topic("t", 1, {})
    source.create_topic("later", 1, {"delivery.target": "t"})
    source.create_topic("fixed", 1, {"delivery.delay.ms": DAY_MS})
    mirror = ["mirror", "--from", source.addresses(KAFKA)]
    for mode in ("--dry-run", "--until-end", "--verify"):
        result = target.run(*mirror, mode, "--topic", "t")
        assert "later has the scheduled records of t" in result.stdout + result.stderr
    plan = target.run(*mirror, "--dry-run", "--topic", "fixed").stdout
    assert "starts again" in plan
    assert "not selected" not in plan


def test_a_comparison_excuses_only_delivered_records(start):
    source, target = start(), start()
    mirror = ["mirror", "--from", source.addresses(KAFKA)]
    for topic, delay in {"delivered": "1ms", "cancelled": "1h", "lost": "1h"}.items():
        source.with_delays(topic)
        source.post(topic, {"value": "a", "delay": delay, "timestamp_ms": 1 if delay == "1h" else now_ms()})
    source.await_values("delivered", "a")
    source.command("delay", "pause", "delivered")
    target.command(*mirror, "--until-end")
    target.await_waiting("delivered", 0)
    codes = []
    for cluster, topic in ((source, "delivered"), (source, "cancelled"), (target, "lost")):
        cluster.command("topic", "trim", f"{topic}-delayed", "--before", 1, "--yes")
        codes.append(target.run(*mirror, "--verify", "--topic", f"{topic}*").returncode)
    assert codes == [0, 3, 3]


def test_a_mirror_applies_the_settings_of_delays_together(start, tmp_path):
    source, target = start(1, {"log.retention_bytes": "1GiB"}), start(1, {"limits.message_bytes_max": "4MiB"})
    source.command("topic", "create", "t", "later")
    command = [target.binary, "mirror", "--from", source.addresses(KAFKA), "--bootstrap", target.addresses(GRPC)]
    with spawn(command, tmp_path / "mirror.log", {}) as mirror:
        try:
            wait_for("the copies", lambda: len(target.api("GET /topics")) == 2)
            source.command("topic", "config", "later", "--set", "delivery.target=t", "--set", "max.message.bytes=8000000")
        finally:
            mirror.terminate()
    assert target.query("delay", "show", "t")["paused"]


@pytest.mark.parametrize("flaw", ["renumbered", "expired"])
def test_a_running_mirror_refuses_an_unsuitable_copy_of_a_new_delay_topic(start, tmp_path, flaw):
    source, target = start(), start()
    source.command("topic", "create", "t", "later", "-p", 1)
    source.post("later", {"value": "old"})
    arguments = ["mirror", "--from", source.addresses(KAFKA)]
    with spawn([target.binary, *arguments, "--bootstrap", target.addresses(GRPC)], tmp_path / "mirror.log", {}) as mirror:
        try:
            wait_for("the copies", lambda: len(target.api("GET /topics")) == 2)
            target.await_values("later", "old")
            if flaw == "renumbered":
                source.command("topic", "delete", "later", "--yes")
                source.create_topic("later", 1, {})
                source.post("later", {"value": "new"})
                target.await_values("later", "old", "new")
            target.command("topic", "trim", "later", "--before", 1, "--yes")
            source.command("topic", "config", "later", "--set", "delivery.target=t", "--set", "delivery.paused=true")
        finally:
            mirror.terminate()
    assert mirror.returncode == 1
    assert "Delete the copy" in (tmp_path / "mirror.log").read_text()
    assert target.run(*arguments, "--verify").returncode == 3


def test_a_mirror_follows_the_settings_of_a_queue(start, tmp_path):
    source, target = start(), start()
    source.api("PUT /queues/q", {"dead_letters": "dead"})
    source.command("topic", "delete", "dead", "--yes")
    target.command("queue", "configure", "q", "--attempts", 1)
    log = tmp_path / "mirror.log"
    with spawn([target.binary, "mirror", "--from", source.addresses(KAFKA), "--bootstrap", target.addresses(GRPC)], log, {}) as mirror:
        try:
            wait_for("the rejection", lambda: "a setting is not copied" in log.read_text(), 60)
            source.create_topic("dead", 1, {})
            wait_for("the setting", lambda: '"dead"' in json.dumps(target.query("queue", "configure", "q")), 30)
        finally:
            mirror.terminate()
    assert "share.delivery.count.limit=1 is set only in the target" in log.read_text()


@pytest.mark.parametrize("use", ["work q -n 1", "discard q --partition 0 --offset 0 --yes"])
def test_a_mirror_reports_the_positions_that_a_used_queue_lacks(start, use):
    source, target = start(), start()
    source.create_topic("second", 2, {})
    source.api("PUT /queues/q", {"topic": "second"})
    target.api("PUT /queues/q", {"topic": "first"})
    target.post("first", {"value": "job"})
    target.command("queue", *use.split())
    for mode in ("--dry-run", "--until-end"):
        result = target.run("mirror", "--from", source.addresses(KAFKA), mode)
        assert "its positions and settings are no longer copied" in result.stdout + result.stderr
    assert "second/1 in the target, instead of 0" in target.run("mirror", "--from", source.addresses(KAFKA), "--verify").stdout


def test_a_running_mirror_notices_changes_in_the_target(start, tmp_path):
    source, target = start(), start()
    for topic in ("t", "removed"):
        source.create_topic(topic, 1, {})
        source.post(topic, {"value": "v"})
    for group in ("deleted", "busy"):
        source.command("group", "seek", group, "--topic", "t", "--to", 1)
    source.command("queue", "create", "q", "--topic", "t")
    target.create_topic("other", 1, {})
    target.post("other", {"value": "joined"})
    arguments, bootstrap = ["mirror", "--from", source.addresses(KAFKA)], ["--bootstrap", target.addresses(GRPC)]
    log, consumed = tmp_path / "mirror.log", tmp_path / "member.log"
    with spawn([target.binary, "consume", "other", "--group", "busy", "--from", "beginning", *bootstrap], consumed, {}) as member:
        try:
            wait_for("the member", lambda: "joined" in consumed.read_text(), 60)
            with spawn([target.binary, *arguments, *bootstrap], log, {}) as mirror:
                try:
                    wait_for("the first pass", lambda: "0 behind; 3 groups" in log.read_text(), 60)
                    member.terminate()
                    member.wait(30)
                    for kind, name in (("group", "deleted"), ("queue", "q"), ("topic", "removed")):
                        target.command(kind, "delete", name, "--yes")
                finally:
                    mirror.terminate()
        finally:
            member.kill()
    target.command(*arguments, "--verify", "--topic", "t")
    assert mirror.returncode == 1
    assert "the copy of removed was deleted" in log.read_text()


def test_a_dry_run_reports_groups_that_would_differ(start):
    source, target = start(), start()
    source.create_topic("t", 1, {})
    source.post("t", {"value": "v"})
    source.command("group", "seek", "g", "--topic", "t", "--to", 1)
    source.command("queue", "create", "q", "--topic", "t")
    mirror = ["mirror", "--from", source.addresses(KAFKA)]
    target.command(*mirror, "--until-end")
    source.command("group", "seek", "g", "--to", 0)
    source.command("queue", "delete", "q", "--yes")
    assert "has a higher offset for t/0" in target.run(*mirror, "--dry-run").stdout
    assert "is a queue only in the target" in target.run(*mirror, "--until-end").stderr
    source.command("topic", "trim", "t", "--all", "--yes")
    target.post("t", {"value": "foreign"})
    plan = target.run(*mirror, "--dry-run").stdout
    for note in ("is a queue only in the target", "deleted or cancelled in the source", "after the mirror's checkpoint"):
        assert note in plan


def test_a_mirror_rewinds_a_group_that_was_missing_for_a_pass(start, tmp_path):
    source, target = start(), start()
    source.create_topic("t", 1, {})
    source.post("t", {"value": "v"})
    source.command("group", "seek", "g", "--topic", "t", "--to", 1)
    arguments, log = ["mirror", "--from", source.addresses(KAFKA)], tmp_path / "mirror.log"
    with spawn([target.binary, *arguments, "--bootstrap", target.addresses(GRPC)], log, {}) as mirror:
        try:
            wait_for("the group", lambda: "; 1 group" in log.read_text(), 60)
            source.command("group", "delete", "g", "--yes")
            wait_for("its deletion", lambda: "; 0 groups" in log.read_text().rpartition("; 1 group")[2], 60)
            source.command("group", "seek", "g", "--topic", "t", "--to", 0)
        finally:
            mirror.terminate()
    target.command(*arguments, "--verify")


def test_a_dry_run_reports_unreadable_partitions(start):
    damaged, intact = start(3), start()
    for cluster in (damaged, intact):
        cluster.create_topic("t", 3, {}, replicas=1)
    damaged.kill(3)

    def reports(source, target, side):
        plan = target.run("mirror", "--from", source.addresses(KAFKA), "--dry-run")
        return f"only 2 of 3 partitions can be read in the {side}" in plan.stdout

    wait_for("the source's partition", lambda: reports(damaged, intact, "source"), 60)
    wait_for("the target's partition", lambda: reports(intact, damaged, "target"), 60)


def test_a_cancelled_record_in_the_copy_does_not_replace_a_real_one(start):
    source, target = start(), start()
    source.with_delays("t")
    mirror = ["mirror", "--from", source.addresses(KAFKA), "--until-end"]
    target.command(*mirror)
    target.post("t", {"value": "rehearsal", "delay": "1h"})
    target.command("topic", "trim", "t-delayed", "--all", "--yes")
    source.post("t", {"value": "real", "delay": "1h"}, {"value": "later", "delay": "1h"})
    result = target.run(*mirror)
    assert result.returncode == 1
    assert " 0 records copied" in result.stdout


@pytest.mark.parametrize("cause", ["deleted", "oversized"])
def test_a_mirror_reports_a_missing_record_before_it_writes_the_gap(start, tmp_path, cause):
    source, target = start(), start(1, {"limits.message_bytes_max": "2MiB"})
    source.create_topic("t", 1, {"max.message.bytes": 3_000_000})
    source.post("t", {"value": "first"})
    mirror, log = ["mirror", "--from", source.addresses(KAFKA)], tmp_path / "mirror.log"
    target.command(*mirror, "--until-end")
    source.post("t", {"value": "small" if cause == "deleted" else random.Random(1).randbytes(1_300_000).hex()})
    source.post("t", {"value": "last"})
    if cause == "deleted":
        source.command("topic", "trim", "t", "--before", 2, "--yes")
    with spawn([target.binary, *mirror, "--bootstrap", target.addresses(GRPC)], log, {}) as killed:
        try:
            target.await_values("t", "first", "last")
        finally:
            killed.kill()
    assert {"deleted": "offsets 1 to 1 were deleted", "oversized": "offset 1 is not copied"}[cause] in log.read_text()


def test_a_mirror_that_reaches_the_end_copies_the_last_settings(start, tmp_path):
    source, target = start(), start()
    source.create_topic("t", 1, {"delivery.delay.ms": DAY_MS})
    source.post("t", {"value": "withheld"})
    command = [target.binary, "mirror", "--from", source.addresses(KAFKA), "--until-end", "--bootstrap", target.addresses(GRPC)]
    log = tmp_path / "mirror.log"
    with spawn(command, log, {}) as mirror:
        try:
            wait_for("the copy", lambda: target.api("GET /topics"))
            source.command("topic", "config", "t", "--set", "delivery.delay.ms=1")
            assert mirror.wait(50) == 0, log.read_text()
        finally:
            mirror.kill()
    assert target.query("delay", "show", "t")["delay_ms"] == 1


def test_old_timestamps_do_not_excuse_a_trim_of_a_topic_with_a_delay(start):
    source, target = start(), start()
    source.create_topic("t", 1, {"delivery.delay.ms": 1})
    source.post("t", {"value": "v", "timestamp_ms": now_ms() - 30 * DAY_MS})
    mirror = ["mirror", "--from", source.addresses(KAFKA)]
    target.command(*mirror, "--until-end")
    source.command("topic", "trim", "t", "--all", "--yes")
    result = target.run(*mirror, "--verify")
    assert result.returncode == 3
    assert "trim it to offset 1" in result.stdout + result.stderr
    target.command("topic", "trim", "t", "--partition", 0, "--before", 1, "--yes")
    target.command(*mirror, "--verify")


def test_a_copy_that_gets_its_first_target_is_paused(start, tmp_path):
    source, target = start(), start()
    source.command("topic", "create", "old", "new", "later", "-p", 1)
    mirror, log = ["mirror", "--from", source.addresses(KAFKA)], tmp_path / "mirror.log"
    target.command(*mirror, "--until-end")
    source.command("topic", "config", "later", "--set", "delivery.target=old")
    with spawn([target.binary, *mirror, "--bootstrap", target.addresses(GRPC)], log, {}) as running:
        try:
            wait_for("the warning", lambda: "the copy is not a delay topic" in log.read_text(), 60)
            source.command("topic", "config", "later", "--set", "delivery.target=new")
        finally:
            running.terminate()
    assert target.query("delay", "show", "new")["paused"]


def test_a_default_size_limit_is_no_risk_for_delays(start):
    source, target = (start(1, {"log.retention_bytes": "2MB"}) for _ in range(2))
    source.with_delays("t")
    source.create_topic("fixed", 1, {"delivery.delay.ms": 1})
    for mode in ("--dry-run", "--until-end", "--verify"):
        result = target.run("mirror", "--from", source.addresses(KAFKA), mode)
        assert result.returncode == 0
        assert "raise the default" not in result.stdout + result.stderr


def test_a_topic_that_the_source_denies_holds_up_no_other(start, tmp_path):
    source, target = start(), start()
    source.with_delays("t")
    source.create_topic("unrelated", 1, {})
    source.post("unrelated", {"value": "v"})
    source.run("user", "create", "mirror", "--prepare", "--password-stdin", stdin="pencil")
    source.command("acl", "add", "mirror", "--prepare", "read", "topic:*")
    source.command("acl", "add", "mirror", "--prepare", "describe-configs", "topic:t", "topic:unrelated")
    source.enforce_acls(tmp_path)
    (tmp_path / "password").write_text("pencil")
    mirror = ["mirror", "--from", source.addresses(KAFKA), "--from-user", "mirror", "--from-password-file", tmp_path / "password"]
    assert re.search("t-delayed cannot be copied: .*AuthorizationFailed", target.command(*mirror, "--dry-run"))
    result = target.run(*mirror, "--until-end")
    assert result.returncode == 1
    assert re.search("t-delayed is not copied: .*AuthorizationFailed", result.stderr)
    assert target.values("unrelated") == ["v"]
