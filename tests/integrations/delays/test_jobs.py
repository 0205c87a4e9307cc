"""Scheduled and postponed jobs with patterns, purges and retention."""

import time

import pytest
from confluent_kafka import Consumer, KafkaError

from tests.common.brokers import KAFKA
from tests.common.processes import wait_for
from tests.integrations.delays.support import (
    DAY_MS,
    DELIVER_AT,
    after,
    half_delivered,
    now_ms,
)
from tests.integrations.registry.clients import producer, send

FAST_CLEANUP = {"log.housekeeping_interval": "300ms", "log.segment_bytes": "1MiB"}


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_pattern_does_not_match_the_delay_topic(cluster, protocol):
    half_delivered(cluster)
    for subscription, expected in ("^t.*", "t"), ("t-delayed", "t-delayed"):
        consumer = Consumer({"bootstrap.servers": cluster.addresses(KAFKA), "group.id": expected, "group.protocol": protocol})
        consumer.subscribe([subscription])
        assigned = wait_for("an assignment", lambda consumer=consumer: (consumer.poll(0.1), consumer.assignment())[1])
        consumer.close()
        assert [partition.topic for partition in assigned] == [expected]
    output = cluster.command("consume", "--regex", "t.*", "--until-end")
    assert output.count("first") == 1
    assert "distant" not in output


def test_a_target_refuses_a_record_that_is_not_due(cluster):
    cluster.with_delays("t")
    for _ in "original", "recreated":
        client = producer(cluster)
        for headers in after(DAY_MS), {DELIVER_AT: "tomorrow"}:
            assert send(client, "t", "early", headers=headers)[0].code() == KafkaError.INVALID_RECORD
        assert "`t-delayed`" in cluster.run("produce", "t", "--header", f"{DELIVER_AT}={now_ms() + DAY_MS}", stdin="early").stderr
        assert send(client, "t", "due", headers=after(0)) == [None]
        assert cluster.values("t") == ["due"]
        cluster.command("topic", "delete", "t", "--yes")
        cluster.create_topic("t", 1, {})
    cluster.command("topic", "delete", "t-delayed", "--yes")
    assert send(producer(cluster), "t", "plain", headers=after(DAY_MS)) == [None]


def test_commands_on_a_queue_or_topic_report_its_scheduled_jobs(cluster):
    cluster.command("queue", "create", "t", "--delays")
    cluster.post("t", {"value": "a", "delay": "1h"})
    cluster.await_waiting("t", 1)
    for kind in "queue", "topic":
        assert "1 record in t-delayed" in cluster.command(kind, "describe", "t")
        assert cluster.query(kind, "describe", "t")["scheduled"] == [{"target": "t", "delay_topic": "t-delayed", "waiting": 1}]
    remedy = "topic trim t-delayed --all"
    for command in "queue reset t --to end --yes", "topic trim t --all --yes", "queue delete t --yes", "topic delete t --yes", "queue create t":
        assert remedy in cluster.run(*command.split()).stderr, command
    cluster.command(*remedy.split(), "--yes")
    cluster.await_waiting("t", 0)
    assert cluster.run("queue", "reset", "t", "--to", "end", "--yes").stderr == ""


def test_a_reminder_outlives_its_segment_in_a_mirror_too(start):
    source, target = start(1, FAST_CLEANUP), start()
    source.with_delays("t")
    source.post("t", {"value": "reminder", "delay": "29d"})
    source.command("delay", "enable", "t", "--max-delay", "2s")
    for _ in range(4):
        source.post("t?delay=1ms", *[{"value": "x" * 1000}] * 1000)
    wait_for("free space", lambda: source.partitions("t-delayed")[0]["log_start_offset"] > 3000, 90)
    source.command("delay", "pause", "t")
    for mode in "--until-end", "--verify":
        target.command("mirror", "--from", source.addresses(KAFKA), mode)
    source.kill(1)
    source.start()
    for cluster in source, target:
        cluster.await_waiting("t", 1)
        cluster.command("delay", "resume", "t")
        [waiting] = cluster.query("delay", "show", "t")["records"]
        assert cluster.command("consume", "t-delayed", "-p", 0, "--from", waiting["offset"], "-n", 1) == "reminder\n"
        cluster.command("topic", "trim", "t-delayed", "--all", "--yes")
        cluster.await_waiting("t", 0)


def test_a_job_does_not_wait_beyond_retention(start):
    cluster = start(1, FAST_CLEANUP)

    def release(job, status, **options):
        return cluster.api("POST /queues/t/acknowledge", {"records": [{"receipt": job["receipt"], "action": "release", **options}]}, status)

    assert "retention.ms" in cluster.api("PUT /queues/t", {"backoff": ["1d", "3d", "7d"]}, 422)["message"]
    assert cluster.api("GET /topics") == []
    assert "come early" in cluster.run("queue", "create", "t", "--backoff", "3d").stderr
    assert cluster.run("queue", "configure", "t", "--backoff", "7d").returncode != 0
    cluster.post("t", {"value": "invoice"})
    [job] = cluster.api("POST /queues/t/receive", {"wait_ms": 20_000})["records"]
    assert "retention" in release(job, 422, delay="7d")["message"]
    release(job, 200, delay="6d")
    assert cluster.api("POST /queues/t/receive", {"wait_ms": 2000})["records"] == []


def test_a_size_limit_ends_a_back_off_only_when_it_is_reached_and_waits_for_the_job(start):
    cluster = start(1, FAST_CLEANUP)
    cluster.create_topic("t", 1, {"retention.bytes": 4_000_000})
    cluster.api("PUT /queues/t", {"backoff": ["10m"], "order": "key"})
    filler = {"key": "k", "value": "x" * 950_000}

    def receive(wait_ms):
        return cluster.api("POST /queues/t/receive", {"wait_ms": wait_ms})["records"]

    cluster.post("t", {"key": "k", "value": "job"})
    cluster.api("POST /queues/t/acknowledge", {"records": [{"receipt": receive(20_000)[0]["receipt"], "action": "release"}]})
    for _ in range(5):
        cluster.post("t", filler)
    assert receive(3000) == []
    cluster.post("t", *[filler] * 4)
    time.sleep(3)
    [job] = receive(20_000)
    assert (job["offset"], job["attempt"]) == (0, 2)
    wait_for("retention", lambda: cluster.partitions("t")[0]["log_start_offset"] > 0)


def test_retention_waits_while_a_slow_worker_finishes_postponed_jobs(start):
    cluster = start(1, FAST_CLEANUP)
    cluster.create_topic("t", 1, {"retention.bytes": 1 << 20})
    cluster.api("PUT /queues/t", {"backoff": ["1h"]})
    cluster.post("t", *[{"value": "job"}] * 20)

    def work(action, seconds):
        for offset in range(20):
            [job] = cluster.api("POST /queues/t/receive", {"max_records": 1, "wait_ms": 20_000})["records"]
            assert job["offset"] == offset
            time.sleep(seconds)
            cluster.api("POST /queues/t/acknowledge", {"records": [{"receipt": job["receipt"], "action": action}]})

    work("release", 0)
    time.sleep(2)
    for _ in range(5):
        cluster.post("t", {"value": "x" * 950_000})
    time.sleep(3)
    work("accept", 2)
    assert "retried early" in cluster.log(1).read_text()
