"""Delayed delivery with bad input, and with other features."""

import json
import subprocess
import time

from confluent_kafka import KafkaError

from tests.common.brokers import GRPC, HTTP
from tests.common.processes import http_get, wait_for
from tests.integrations.delays.support import (
    DAY_MS,
    DELIVER_AT,
    after,
    half_delivered,
    now_ms,
)
from tests.integrations.registry.clients import CONTENT, decoded, framed, producer, send


def test_bad_times_are_rejected_and_the_producer_continues(cluster):
    cluster.with_delays("t")
    client, now = producer(cluster), now_ms()
    times = [None, "", "soon", "-1", f"{now}.5", now // 1000, now * 1000, "9" * 50, now - 2 * DAY_MS, now + 31 * DAY_MS]
    for headers in [*({DELIVER_AT: at and str(at)} for at in times), {"timberline-delivery-progress": "1"}]:
        assert send(client, "t-delayed", "bad", headers=headers)[0].code() == KafkaError.INVALID_RECORD, headers
    assert send(client, "t-delayed", "plain") + send(client, "t-delayed", "past", headers=after(-5000)) == [None, None]
    assert "in the past" in cluster.run("produce", "t", "--deliver-at", "2020-01-01T00:00Z").stderr
    cluster.await_values("t", "plain", "past")


def test_unsafe_settings_are_rejected(start):
    cluster = start(1, {"cluster.bootstrap_level": 13})
    cluster.create_topic("t", 1, {})
    assert "feature level 14" in cluster.run("delay", "enable", "t").stderr
    cluster.command("cluster", "level", "--raise", 14, "--yes")
    assert "delay enable t" in cluster.run("produce", "t", "--delay", "1s").stderr
    cluster.command("queue", "create", "t", "--delays")
    for command, reason in [
        ("topic config t-delayed --set cleanup.policy=compact", "is compacted"),
        ("topic config t-delayed --set retention.bytes=1000", "retention.bytes"),
        ("topic config t --set delivery.target=t-delayed", "target itself"),
        ("topic create u -c delivery.target=u", "target itself"),
        ("topic create u -c delivery.target=t -p 2", "needs 2"),
        ("topic create u -c delivery.target=t -p 1", "already delivers"),
        ("topic create u -c delivery.target=none", "does not exist"),
        ("queue configure t --dead-letters t-delayed", "delayed delivery"),
    ]:
        assert reason in cluster.run(*command.split()).stderr


def test_only_committed_and_valid_records_are_delivered(cluster):
    cluster.register("t-value", "int")
    cluster.with_delays("t", 1, CONTENT)
    assert send(producer(cluster), "t-delayed", "unframed")[0].code() == KafkaError.INVALID_RECORD
    client = producer(cluster, transactional_id="a")
    client.init_transactions(60)
    for number, end in ((1, client.abort_transaction), (2, client.commit_transaction)):
        client.begin_transaction()
        assert send(client, "t-delayed", framed(1, bytes([2 * number]))) == [None]
        assert cluster.query("delay", "show", "t")["waiting"] is None
        end(60)
    cluster.run("produce", "t", "--encode", "--delay", "100ms", stdin="3")
    cluster.await_waiting("t", 0)
    assert decoded(cluster, "t") == [2, 3]


def test_records_outlive_their_target_and_their_retention(start):
    cluster = start(1, {"log.housekeeping_interval": "1s"})
    cluster.create_topic("t", 1, {})
    cluster.command("delay", "enable", "t", "--max-delay", "5s")
    cluster.post("t", {"value": "kept", "delay": "4s", "timestamp_ms": 0})
    cluster.command("topic", "delete", "t", "--yes")
    assert "does not exist" in cluster.post("t-delayed", {}, status=422)["message"]
    wait_for("the warning", lambda: "`t` does not exist" in cluster.run("cluster", "health").stdout)
    time.sleep(5)
    cluster.create_topic("t", 1, {})
    cluster.await_values("t", "kept")
    wait_for("the deletion", lambda: cluster.api("GET /topics/t-delayed/partitions/0/records")["log_start_offset"] > 0)
    assert [at["key"] for at in cluster.api("GET /topics/t-delayed/partitions/0/records")["records"]] == ["timberline-delivery-progress"]


def test_an_invalid_earlier_record_is_kept_and_reported(cluster):
    cluster.command("topic", "create", "t", "old")
    for value, at in (("bad", "soon"), ("good", str(now_ms()))):
        send(producer(cluster), "old", value, headers={DELIVER_AT: at})
    cluster.command("topic", "config", "old", "--set", "delivery.target=t")
    cluster.await_values("t", "good")
    assert "offset 0 is never delivered" in cluster.command("delay", "show", "t")
    cluster.command("topic", "trim", "old", "--all", "--yes")
    cluster.await_waiting("t", 0)


def test_a_full_partition_rejects_records(cluster):
    cluster.with_delays("t")
    assert cluster.run("produce", "t", "--delay", "1h", stdin="\n" * 1_000_000).stdout == "1000000\n"
    assert "limit of 1000000" in cluster.post("t", {"delay": "1h"}, status=422)["message"]
    assert send(producer(cluster), "t-delayed", "more")[0].code() == KafkaError.INVALID_RECORD

    client = producer(cluster, reconnect_backoff_max_ms=100)
    cluster.kill(1)
    cluster.launch(1)
    assert send(client, "t-delayed", "while the leader counts")[0].code() == KafkaError.INVALID_RECORD

    cluster.command("topic", "config", "t-delayed", "--reset", "delivery.target")
    assert not any(send(client, "t-delayed", *[""] * 60_000, headers=after(DAY_MS)))
    cluster.command("topic", "config", "t-delayed", "--set", "delivery.target=t")
    wait_for("the warning", lambda: "are not scheduled" in cluster.command("delay", "show", "t"), 60)
    assert cluster.api("GET /topics/t/delays")["waiting"] is None


def test_keys_keep_their_partitions_when_the_target_grows(cluster):
    cluster.with_delays("t")
    cluster.command("topic", "add-partitions", "t", "--total", 5)
    keys = "".join(f"{key}:\n" for key in range(20))
    for flags in ([], ["--delay", "1ms"]):
        assert cluster.run("produce", "t", "-K", ":", *flags, stdin=keys).stderr == ""
    records = map(json.loads, cluster.command("consume", "t", "-n", 40, "-o", "jsonl").splitlines())
    assert len({(record["key"], record["partition"]) for record in records}) == 20


def test_a_pause_completes_the_batch_that_has_begun(start):
    cluster = start(3)
    cluster.create_topic("t", 1, {}, replicas=1)
    cluster.create_topic("t-delayed", 1, {"delivery.target": "t"})
    cluster.command("delay", "pause", "t")
    cluster.post("t", {"value": "begun", "delay": "1ms"})
    leader = cluster.api("GET /topics/t/partitions/0")["leader"]
    cluster.kill(leader)
    cluster.command("delay", "resume", "t")
    wait_for("a failed delivery", lambda: "cannot write to the target" in cluster.command("delay", "show", "t"), 60)
    assert "cannot write to the target" in cluster.run("delay", "pause", "t", timeout_s=90).stderr
    cluster.launch(leader)
    wait_for("the broker", cluster.is_healthy, 60)
    cluster.command("delay", "pause", "t")
    assert cluster.values("t") == ["begun"]
    cluster.await_waiting("t", 0)


def test_an_unsuitable_target_is_reported_during_a_pause(cluster):
    cluster.with_delays("t")
    cluster.command("delay", "pause", "t")
    cluster.command("topic", "delete", "t", "--yes")
    assert "does not exist" in cluster.command("delay", "show", "t-delayed")
    cluster.create_topic("t", 4, {})
    assert "add-partitions t-delayed --total 4" in cluster.command("delay", "show", "t")
    cluster.command("delay", "enable", "t-delayed")
    cluster.post("t", {"delay": "1h"})


def test_a_delay_topic_has_exactly_the_size_limit_of_its_target(cluster):
    cluster.with_delays("t", 1, {"max.message.bytes": 10_000})
    client, accepted = producer(cluster, linger_ms=0), {"t": [], "t-delayed": []}
    for topic, outcomes in accepted.items():
        for size in range(9880, 9940):
            client.produce(topic, b"x" * size, headers=after(0), on_delivery=lambda error, _, outcomes=outcomes: outcomes.append(not error))
            assert client.flush(30) == 0
    assert accepted["t-delayed"] == accepted["t"]
    assert set(accepted["t"]) == {True, False}


def test_the_count_of_deliveries_outlasts_the_leadership(cluster):
    cluster.with_delays("t")
    cluster.post("t", {"value": "a", "delay": "1ms"})
    cluster.await_values("t", "a")
    cluster.command("topic", "delete", "t-delayed", "--yes")
    wait_for("the scheduler's end", lambda: "timberline_delay_waiting" not in http_get(cluster.port(1, HTTP), "/metrics"))
    assert "timberline_delay_delivered_records_total 1\n" in http_get(cluster.port(1, HTTP), "/metrics")


def test_a_distant_time_is_not_taken_for_another_unit(cluster):
    cluster.with_delays("t")
    assert "centuries" in cluster.run("produce", "t", "--delay", "400y", stdin="distant").stderr


def test_the_longest_delay_is_accepted(cluster):
    cluster.with_delays("t")
    for _ in range(50):
        cluster.post("t", {"delay": "30d"})
    cluster.post("t", {"delay": "30d 1m"}, status=422)


def test_delays_can_be_enabled_if_the_usual_name_is_taken(cluster):
    cluster.create_topic("t", 2, {})
    cluster.create_topic("t-delayed", 1, {})
    advice = cluster.run("delay", "enable", "t").stderr.split("`timberline ")[1].split("`")[0]
    cluster.command(*advice.split())
    assert cluster.query("delay", "enable", "t")["delay_topic"] == "NAME"


def test_a_restore_continues_from_its_point(start, tmp_path):
    cluster = start(1, {"tier.url": tmp_path, "backup.pause_max": "1s"})
    half_delivered(cluster)
    cluster.with_delays("running")
    wait_for("a restore point", lambda: cluster.run("backup", "create").returncode == 0)
    point = cluster.query("backup", "list")["points"][-1]["number"]
    cluster.command("topic", "restore", "running-delayed", "--as", "copy", "--wait")
    assert cluster.query("delay", "show", "copy")["paused"]
    cluster.command("topic", "delete", "running-delayed", "--yes")
    assert "only a restored" in cluster.post("running", {"delay": "1s"}, status=422)["message"]
    cluster.command("delay", "enable", "running")
    assert [cluster.query("delay", verb, "running")["delay_topic"] for verb in ("pause", "resume", "pause")] == 3 * ["running-delayed"]
    cluster.command("delay", "resume", "copy")
    cluster.command("delay", "pause", "running")
    assert "copy, running-delayed" in cluster.run("delay", "resume", "running").stderr
    cluster.command("cluster", "rollback", "--at", point, "--yes")
    cluster.command("delay", "resume", "t")
    cluster.await_values("t", "first", "second")
    cluster.await_waiting("t", 1)


def test_a_delay_by_topic_is_neither_lag_nor_age(start):
    cluster = start(1, {"log.housekeeping_interval": "1s"})
    cluster.create_topic("t", 1, {"delivery.delay.ms": DAY_MS, "retention.ms": 1})
    cluster.command("queue", "create", "t")
    cluster.post("t", {"value": "a", "timestamp_ms": 0})
    cluster.command("group", "seek", "g", "--topic", "t", "--to", "beginning")
    assert cluster.api("POST /queues/t/receive", {"wait_ms": 2500})["records"] == cluster.values("t") == []
    assert [cluster.query(*command)["partitions"][0]["lag"] for command in (["group", "describe", "g"], ["queue", "describe", "t"])] == [0, 0]
    assert "do not count as lag" in cluster.run("group", "explain", "g").stdout
    assert "could be deleted" in cluster.run("topic", "config", "t", "--reset", "delivery.delay.ms").stderr
    cluster.command("topic", "config", "t", "--set", "delivery.delay.ms=1", "--set", "retention.ms=-1")
    assert cluster.api("POST /queues/t/receive", {"wait_ms": 20_000})["records"][0]["value"] == "a"
    assert cluster.query("group", "describe", "g")["partitions"][0]["lag"] == 1


def test_evicted_records_are_withheld(start, tmp_path):
    cluster = start(1, {"tier.url": tmp_path, "log.housekeeping_interval": "1s"})
    cluster.create_topic("t", 1, {"remote.storage.enable": "true", "segment.bytes": 1 << 20, "local.retention.bytes": 0})
    cluster.post("t", {"value": "old"})
    time.sleep(5)
    between = now_ms() - 4900
    cluster.post("t", {"value": "new"})
    cluster.post("t", *[{"value": "x" * 600_000}] * 4)
    cluster.await_uploads("t")
    cluster.command("topic", "config", "t", "--set", f"delivery.delay.ms={now_ms() - between}")
    cluster.await_values("t", "old")
    assert json.loads(http_get(cluster.port(1, HTTP), "/console/api/topics/t/records/0/1"))["value"] == "new"


def test_overlapping_transactions_are_reported(cluster):
    cluster.with_delays("t")
    clients = [producer(cluster, **{"transactional.id": name}) for name in "abcdef"]
    for client in clients:
        client.init_transactions(30)
        client.begin_transaction()
        send(client, "t-delayed", "a")
    for client in clients[:-1]:
        time.sleep(3)
        client.commit_transaction(30)
    assert "an open transaction" in cluster.command("delay", "show", "t")


def test_a_record_without_a_time_stays_overdue_after_a_restart(cluster):
    cluster.with_delays("t")
    cluster.command("delay", "pause", "t")
    cluster.post("t-delayed", {})
    time.sleep(5)
    cluster.restart()
    cluster.await_waiting("t", 1)
    assert cluster.query("delay", "show", "t")["partitions"][0]["overdue_ms"] >= 5000


def test_a_record_without_a_time_hides_no_older_one(cluster):
    cluster.with_delays("t")
    cluster.command("delay", "pause", "t")
    due_ms = cluster.post("t", {"delay": "1ms"})["offsets"][0]["deliver_at"]
    time.sleep(5)
    cluster.post("t-delayed", {})
    cluster.restart()
    cluster.await_waiting("t", 2)
    status = cluster.query("delay", "show", "t")["partitions"][0]
    assert status["next_ms"] == due_ms
    assert status["overdue_ms"] >= 5000


def test_records_that_are_due_on_arrival_are_not_overdue(cluster):
    cluster.with_delays("t")
    cluster.await_waiting("t", 0)
    client, end = producer(cluster, linger_ms=0), time.monotonic() + 12
    while time.monotonic() < end:
        client.produce("t-delayed", b"untimed")
        client.produce("t-delayed", b"past", headers=after(-60_000))
        client.poll(0)
        status = cluster.api("GET /topics/t/delays")["partitions"][0]
        assert status["problem"] is None, status
    assert client.flush(30) == 0
    cluster.await_waiting("t", 0)


def test_a_restore_sets_no_size_limit_on_a_delay_topic(start, tmp_path_factory):
    stores = [tmp_path_factory.mktemp("store") for _ in range(2)]
    source = start(1, {"tier.url": stores[0], "backup.pause_max": "1s", "log.retention_bytes": "1GiB"})
    half_delivered(source)
    wait_for("a restore point", lambda: source.run("backup", "create").returncode == 0)
    restored = start(1, {"tier.url": stores[1], "log.retention_bytes": "100MiB"})
    restored.command("cluster", "restore", stores[0].as_uri(), "--force")
    restored.command("delay", "resume", "t")
    restored.await_values("t", "first", "second")


def test_a_restore_gives_no_delay_to_a_dead_letter_topic(start, tmp_path):
    cluster = start(1, {"tier.url": tmp_path, "backup.pause_max": "1s"})
    cluster.create_topic("slow", 1, {"delivery.delay.ms": 1000})
    cluster.command("queue", "create", "q", "--dead-letters", "dead")
    wait_for("a restore point", lambda: cluster.run("backup", "create").returncode == 0)
    cluster.command("topic", "delete", "dead", "--yes")
    assert "dead letters" in cluster.run("topic", "restore", "slow", "--as", "dead").stderr
    cluster.command("topic", "restore", "slow", "--as", "other")


def test_the_health_report_names_each_topic(cluster):
    for topic in "ab":
        cluster.with_delays(topic)
        cluster.command("topic", "delete", topic, "--yes")
    wait_for("both warnings", lambda: cluster.run("cluster", "health").stdout.count("does not exist") >= 2, 30)


def test_a_running_producer_notices_a_changed_target(cluster):
    cluster.with_delays("t")
    cluster.create_topic("other", 1, {})
    command = [cluster.binary, "produce", "t", "--delay", "1h", "--bootstrap", cluster.addresses(GRPC)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as running:
        running.stdin.write(b"first\n")
        cluster.await_waiting("t", 1)
        cluster.command("topic", "config", "t-delayed", "--set", "delivery.target=other")
        time.sleep(6)
        assert running.communicate(b"second\n", 60)[0] == b"1\n"
    assert running.returncode == 1
    assert "another target" in cluster.run("delay", "enable", "t").stderr


def test_a_line_that_a_missing_target_rejects_is_to_be_sent_again(cluster):
    cluster.with_delays("t")
    cluster.command("topic", "delete", "t", "--yes")
    assert "--from-line 1`" in cluster.run("produce", "t-delayed", "--delay", "1s", stdin="valid\n").stderr


def test_a_rejection_names_all_lines_that_are_not_stored(cluster):
    cluster.with_delays("t", 1, {"max.message.bytes": 1000})
    error = cluster.run("produce", "t", "--delay", "1s", "-K", ":", stdin=f"k:{'x' * 2000}\nkeyless\nk:v\n").stderr
    assert "no later ones: resume with `--from-line 1`" in error


def test_an_oversized_line_is_rejected_alone(cluster):
    cluster.with_delays("t", 1, {"max.message.bytes": 2000})
    assert "line 2:" in cluster.run("produce", "t", "--delay", "1s", "--linger", "1s", stdin=f"valid\n{'x' * 3000}\n").stderr
    cluster.await_values("t", "valid")


def test_a_line_whose_delay_is_too_long_is_not_skipped(cluster):
    cluster.create_topic("t", 1, {})
    cluster.command("delay", "enable", "t", "--max-delay", "1m")
    assert "--from-line 1`" in cluster.run("produce", "t", "--delay", "1h", stdin="valid\n").stderr


def test_input_for_a_compacted_target_stops_at_a_line_without_a_key(cluster):
    cluster.with_delays("t", 1, {"cleanup.policy": "compact"})
    lines = '{"key":"a","value":"valid"}\n{"value":"keyless"}\n{"key":"b","value":"later"}\n'
    assert "--from-line 2`" in cluster.run("produce", "t", "--delay", "1s", "--linger", "1s", "--format", "json", stdin=lines).stderr
    cluster.await_values("t", "valid")


def test_json_resumes_at_a_line_that_also_closes_a_record(cluster):
    cluster.with_delays("t")
    lines = '[{\n"value":"stored"\n}, {\n"value":"resumed"\n}]\n'
    assert cluster.run("produce", "t", "--delay", "1s", "--format", "json", "--from-line", 3, stdin=lines).returncode == 0
    cluster.await_values("t", "resumed")
