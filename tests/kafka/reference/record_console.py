"""Runs the commands of a transcript with Kafka's own tools, and stores their results in it: record_console.py FILE

Start an empty cluster first, with `kafka up`. A command's line has its input after `<`, and is followed by its standard output and status.
"""

import os
import subprocess
import sys
from pathlib import Path

CLASSES = {
    "kafka-topics": "TopicCommand",
    "kafka-console-producer": "ConsoleProducer",
    "kafka-console-consumer": "consumer.ConsoleConsumer",
    "kafka-consumer-groups": "consumer.group.ConsumerGroupCommand",
}


def record(line: str) -> str:
    command, _, escaped = line.removeprefix("$ ").partition(" < ")
    script, *options = command.split()
    tool = ["bash", str(Path(__file__).with_name("kafka")), "run", f"org.apache.kafka.tools.{CLASSES[script]}"]
    address = ["--bootstrap-server", f"127.0.0.1:{os.environ.get('KAFKA_PORT', '19092')}"]
    result = subprocess.run(tool + options + address, input=escaped.encode().decode("unicode_escape"), stdout=subprocess.PIPE, text=True, check=False)
    output = "".join(text for text in result.stdout.splitlines(keepends=True) if "is deprecated" not in text)
    return f"{line}\n{output}status {result.returncode}\n"


transcript = Path(sys.argv[1])
transcript.write_text("".join(record(line) for line in transcript.read_text().splitlines() if line.startswith("$ ")))
