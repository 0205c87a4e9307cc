"""The installed wheel, with a real Kafka client."""

import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from timberline_testing import BrokerError, start_broker


def first_value(broker):
    consumer = Consumer({"bootstrap.servers": broker.bootstrap_servers, "group.id": "g", "auto.offset.reset": "earliest"})
    consumer.assign([TopicPartition("t", 0, 0)])
    value = consumer.poll(30).value()
    consumer.close()
    return value


def test_transactions_and_compaction_survive_a_restart():
    with start_broker(settings={"log.housekeeping_interval": "200ms", "kafka.auto_create_topics": False}) as broker:
        admin = AdminClient({"bootstrap.servers": broker.bootstrap_servers})
        admin.create_topics([NewTopic("t", 1, config={"cleanup.policy": "compact", "max.compaction.lag.ms": "1000"})])["t"].result()
        producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "transactional.id": "p"})
        producer.init_transactions()
        for value in ("old", "new", "aborted"):
            producer.begin_transaction()
            producer.produce("t", value, key="k")
            producer.flush()
            (producer.abort_transaction if value == "aborted" else producer.commit_transaction)()
        broker.restart()
        deadline = time.monotonic() + 90
        while first_value(broker) != b"new":
            assert time.monotonic() < deadline
    assert not broker.data_dir.exists()


def test_errors_have_their_cause(timberline):
    with pytest.raises(BrokerError, match="kafka.partitions"):
        start_broker(settings={"num.partitions": 1})
    with pytest.raises(BrokerError, match="no broker 2"):
        timberline.kill(2)
    timberline.stop()
    with pytest.raises(BrokerError, match="stopped"):
        timberline.restart()


def test_a_secured_cluster_outlives_the_thread_that_started_it():
    with ThreadPoolExecutor() as pool:
        cluster = pool.submit(start_broker, 3, {"access.mode": "enforce", "access.super_users": ["admin"]}).result()
    with cluster:
        cluster.restart(2)
        result = subprocess.run(["timberline", "topic", "list", "--bootstrap", cluster.grpc], capture_output=True, text=True, check=False)
        assert "authenticat" in result.stderr.lower()


def test_a_killed_process_group():
    """`run` checks that nothing remains."""
    program = "import os, timberline_testing; cluster = timberline_testing.start_broker(3); os.killpg(0, 9)"
    assert subprocess.run([sys.executable, "-c", program], start_new_session=True, check=False).returncode == -signal.SIGKILL


def test_kafka_variables_take_effect():
    env = os.environ | {"KAFKA_NODE_ID": "7", "KAFKA_NUM_PARTITIONS": "5", "KAFKA_HEAP_OPTS": "-Xmx1g", "TIMBERLINE_KAFKA_ENVIRONMENT": "true"}
    with subprocess.Popen(["timberline", "server", "--ephemeral"], env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as broker:
        try:
            producer = Producer({"bootstrap.servers": json.loads(broker.stdout.readline())["kafka"]})
            producer.produce("t", "value")
            assert producer.flush(30) == 0
            metadata = producer.list_topics("t", 30)
        finally:
            broker.terminate()
        assert (list(metadata.brokers), len(metadata.topics["t"].partitions)) == ([7], 5)
        assert broker.stderr.read().count("KAFKA_HEAP_OPTS") == 1
