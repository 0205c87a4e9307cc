"""load.py BOOTSTRAP TOPIC SECONDS: produces with librdkafka's defaults. Its output is described in main.go."""

import json
import random
import sys
import time

from confluent_kafka import Producer  # type: ignore[import-not-found]

bootstrap, topic, duration = sys.argv[1:]
errors: list[object] = []
# A Python callback for each delivered record would make the client the bottleneck.
producer = Producer({"bootstrap.servers": bootstrap, "delivery.report.only.error": True, "on_delivery": lambda e, _: errors.append(e)})
value = random.Random(1).randbytes(1024)


def produce(seconds: float) -> int:
    records, deadline = 0, time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            producer.produce(topic, value)
            records += 1
        except BufferError:
            producer.poll(0.005)
    if producer.flush(120) or errors:
        sys.exit(f"records were not delivered: {errors[:1]}")
    return records


produce(0.5)
print(flush=True)
started = time.monotonic()
count = produce(float(duration))
print(json.dumps({"records": count, "mb_per_second": count * len(value) / 1e6 / (time.monotonic() - started)}), flush=True)
