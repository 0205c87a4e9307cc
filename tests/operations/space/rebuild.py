"""A follower whose disk cannot hold both its old copy and a new one is rebuilt without losing a record."""

import os
import shutil
import subprocess
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from tests.common import brokers
from tests.common.processes import check, wait_for

MIB, KEYS, RECORD_BYTES, TOPIC = 1 << 20, 500, 60_000, "table"
SETTINGS = brokers.STABLE_LEADERS | {"storage.journal_bytes": "4MiB", "log.housekeeping_interval": "500ms"}
CONFIG = {"cleanup.policy": "compact", "segment.bytes": MIB, "min.cleanable.dirty.ratio": 0.01}


def write(cluster: brokers.Cluster, keys: range) -> dict[bytes, bytes]:
    records = {b"%d" % key: os.urandom(RECORD_BYTES) for key in keys}
    producer, errors = Producer({"bootstrap.servers": cluster.addresses(brokers.KAFKA), "batch.size": 200_000, "log_level": 0}), []
    for key, value in records.items():
        producer.produce(TOPIC, value, key, on_delivery=lambda error, _: errors.append(error))
    check(producer.flush(60) == 0 and not any(errors), f"cannot write: {set(map(str, errors))}")
    return records


def read(cluster: brokers.Cluster) -> dict[bytes, bytes]:
    settings = {"bootstrap.servers": cluster.addresses(brokers.KAFKA), "group.id": "g", "enable.partition.eof": True, "log_level": 0}
    records = {}
    with closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(TOPIC, 0, -2)])

        def has_ended() -> bool:
            messages = consumer.consume(100, 0.1)
            records.update((message.key(), message.value()) for message in messages if not message.error())
            return any(message.error() and message.error().code() == KafkaError._PARTITION_EOF for message in messages)

        wait_for("the end of the topic", has_ended, interval_s=0)
    return records


def run(cluster: brokers.Cluster) -> None:
    cluster.start()
    cluster.create_topic(TOPIC, 1, CONFIG)
    expected = write(cluster, range(KEYS))
    wait_for("a healthy cluster", cluster.is_healthy)
    cluster.stop(3)

    # Compaction rewrites every segment, so the follower can reuse none of its own.
    expected |= write(cluster, range(0, KEYS, 2))
    wait_for("compaction", lambda: all(cluster.local_bytes(broker, TOPIC) < 1.2 * KEYS * RECORD_BYTES for broker in (1, 2)))
    filler = shutil.disk_usage(cluster.data_dir(3)).free - 14 * MIB
    (cluster.data_dir(3) / "other").write_bytes(bytes(filler))

    cluster.launch(3)
    wait_for("the old copy to be discarded", lambda: any("Discard" in cluster.log(one).read_text() for one in cluster.brokers), 120, 0.5)
    wait_for("the new copy", lambda: cluster.run("partition", "transfer-leader", TOPIC, 0, "--to", 3).returncode == 0, 120, 0.5)
    # As the preferred leader, the new copy serves the whole read.
    cluster.command("partition", "move", TOPIC, 0, "--to", "3,1,2", "--wait")
    wait_for("broker 3 to lead", lambda: cluster.partitions(TOPIC)[0]["leader"] == 3)
    check(read(cluster) == expected, "the rebuilt replica differs from what was written")


def main() -> None:
    with ExitStack() as stack:
        cluster = brokers.Cluster(Path(stack.enter_context(tempfile.TemporaryDirectory())), 3, Path(os.environ["TIMBERLINE"]), SETTINGS, {})
        for broker, size in zip(cluster.brokers, (128, 128, 64), strict=True):
            path = cluster.data_dir(broker)
            path.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}m", "none", path], check=True)
            stack.callback(subprocess.run, ["umount", path], check=True)
        with closing(cluster):
            run(cluster)
    print("rebuild: passed")


if __name__ == "__main__":
    main()
