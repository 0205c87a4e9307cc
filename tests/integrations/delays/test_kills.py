"""Kills brokers while a Kafka client schedules records, and checks what another receives. KILLS sets their number."""

import os
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, TopicPartition

from tests.common.brokers import HTTP, KAFKA
from tests.common.processes import http_get, wait_for
from tests.integrations.delays.support import DELIVER_AT, now_ms
from tests.integrations.registry.clients import producer

PARTITIONS, TOPIC_DELAY_MS = 3, 700


def violations(due, received):
    """`due` has the time of each record, and `received` pairs of a record and a time."""
    counts = Counter(number for number, _ in received)
    early = sum(at < due[number] for number, at in received)
    return {"early": early, "lost": len(due.keys() - counts.keys()), "repeated": len(received) - len(counts)}


def test_the_checker_can_fail():
    assert violations({1: 10, 2: 10, 3: 10}, [(1, 9), (2, 10), (2, 11)]) == {"early": 1, "lost": 1, "repeated": 1}


def kill_brokers(cluster, count):
    rng = random.Random(1)
    for _ in range(count):
        time.sleep(rng.uniform(0.5, 1.5))
        # A leader is the likeliest to be delivering.
        victim = rng.choice(cluster.partitions(rng.choice(["t", "t-delayed"])))["leader"] or 1
        cluster.kill(victim)
        time.sleep(rng.uniform(0, 0.5))
        cluster.launch(victim)
        wait_for("the restart", lambda victim=victim: http_get(cluster.port(victim, HTTP), "/readyz"))


def test_no_record_is_early_lost_or_repeated(start):
    cluster, rng, kills = start(3), random.Random(2), int(os.environ.get("KILLS", "100"))
    cluster.with_delays("t", PARTITIONS)
    cluster.create_topic("fixed", PARTITIONS, {"delivery.delay.ms": TOPIC_DELAY_MS})
    client, due, received = producer(cluster, reconnect_backoff_max_ms=200, message_timeout_ms=0), {}, []
    settings = {"group.id": "g", "enable.auto.commit": False, "reconnect.backoff.max.ms": 200, "log_level": 0}
    consumer = Consumer({"bootstrap.servers": cluster.addresses(KAFKA), **settings})
    consumer.assign([TopicPartition(topic, number, 0) for topic in ("t", "fixed") for number in range(PARTITIONS)])

    def receive():
        for message in consumer.consume(10_000, 0.01):
            if not message.error():
                at = min(now_ms(), message.timestamp()[1]) if message.topic() == "t" else now_ms()
                received.append((int(message.value()), at))
        return len(received)

    with ThreadPoolExecutor() as pool:
        killing = pool.submit(kill_brokers, cluster, kills)
        while not killing.done():
            for number in range(len(due), len(due) + 5):
                topic, delay_ms = ("t-delayed", rng.randrange(-200, 4000)) if number % 5 else ("fixed", TOPIC_DELAY_MS)
                due[number] = now_ms() + delay_ms
                client.produce(topic, str(number), partition=number % PARTITIONS, headers={DELIVER_AT: str(due[number])})
            client.poll(0)
            receive()
        killing.result()
    assert client.flush(120) == 0
    wait_for("the deliveries", lambda: receive() and cluster.api("GET /topics/t/delays")["waiting"] == 0)
    total = sum(consumer.get_watermark_offsets(at, 60)[1] for at in consumer.assignment())
    wait_for("the last records", lambda: receive() >= total)
    consumer.close()
    print(f"{kills} kills, {len(due)} records")
    assert violations(due, received) == {"early": 0, "lost": 0, "repeated": 0}
