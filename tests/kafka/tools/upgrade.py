"""upgrade.py BOOTSTRAP TOPIC GROUP STRATEGY: members are replaced one by one, from the classic protocol to the newer one and back.

Numbers are produced throughout. Consumed records go to standard output, and partition assignments to standard error.
"""

import sys
import threading
import time

from confluent_kafka import Consumer, Producer

BOOTSTRAP, TOPIC, GROUP, STRATEGY = sys.argv[1:]
# Who comes, by which protocol, and who goes then.
STEPS = [
    ("a", "classic", None),
    ("b", "classic", None),
    ("c", "consumer", "a"),
    ("d", "consumer", "b"),
    ("e", "classic", "c"),
    ("f", "classic", "d"),
]
SETTLES_S = 5.0
PER_SECOND = 500


class Member(threading.Thread):
    """One consumer. It ends when it is told to."""

    def __init__(self, protocol: str) -> None:
        super().__init__()
        options = {"bootstrap.servers": BOOTSTRAP, "group.id": GROUP, "group.protocol": protocol}
        if protocol == "classic":
            options |= {"partition.assignment.strategy": STRATEGY, "heartbeat.interval.ms": 500}
        self.consumer = Consumer(options | {"auto.offset.reset": "earliest"})
        self.ends = threading.Event()
        self.has: list[int] = []
        self.start()

    def run(self) -> None:
        """Reads until the end."""
        self.consumer.subscribe([TOPIC])
        while not self.ends.is_set():
            message = self.consumer.poll(0.2)
            self.has = sorted(place.partition for place in self.consumer.assignment())
            if message is not None and not message.error():
                # In one piece: others write as well.
                sys.stdout.write(message.value().decode() + "\n")
        self.consumer.close()


def write(ends: threading.Event) -> None:
    """Writes numbers from 1 on."""
    producer = Producer({"bootstrap.servers": BOOTSTRAP, "linger.ms": 0, "enable.idempotence": True})
    number = 0
    while not ends.is_set():
        number += 1
        producer.produce(TOPIC, str(number))
        producer.poll(0)
        time.sleep(1 / PER_SECOND)
    if producer.flush(60):
        sys.exit("numbers without an answer")


def main() -> None:
    """Takes the steps, and waits until all was read."""
    members: dict[str, Member] = {}
    done = threading.Event()
    writer = threading.Thread(target=write, args=(done,))
    writer.start()
    for comes, protocol, goes in STEPS:
        members[comes] = Member(protocol)
        time.sleep(SETTLES_S)
        if goes:
            members.pop(goes).ends.set()
            time.sleep(SETTLES_S)
        print({name: member.has for name, member in members.items()}, file=sys.stderr)
    done.set()
    writer.join()
    time.sleep(SETTLES_S)
    for member in members.values():
        member.ends.set()


main()
