"""Kafka's command-line tools: every function of kafka-share-groups, and kafka-configs for groups."""

import re
import subprocess

from tests.common.processes import TIMEOUT_S, check, environment, wait_for
from tests.kafka.queues.clusters import LAUNCHER, Kafka
from tests.kafka.queues.workers import JVM_OPTIONS, Queue

SHARE_GROUPS = "org.apache.kafka.tools.consumer.group.ShareGroupCommand"
CONFIGS = "org.apache.kafka.tools.ConfigCommand"


def tool(queue: Queue, name: str, *arguments: str) -> str:
    """Returns both outputs. The tools report many errors with exit status 0, so callers check the text."""
    command = ["bash", str(LAUNCHER), "run", *JVM_OPTIONS, name, "--bootstrap-server", queue.cluster.bootstrap, *arguments]
    result = subprocess.run(command, env=environment({}), capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    output = result.stdout + result.stderr
    with (queue.cluster.directory / f"{queue.name}-tools.log").open("a") as log:
        log.write(f"$ {name} {' '.join(arguments)}\n{output}")
    return output


def share_groups(queue: Queue, *arguments: str) -> str:
    return tool(queue, SHARE_GROUPS, "--group", queue.name, *arguments)


def has_row(output: str, group: str, columns: dict[str, str]) -> bool:
    """Returns whether a row of the group has these values."""
    lines = [re.sub(r" +\(", "(", line).split() for line in output.splitlines()]
    header = next((words for words in lines if words[:1] == ["GROUP"]), [])
    return any(columns.items() <= dict(zip(header, words, strict=False)).items() for words in lines if words[:1] == [group])


def expect_row(output: str, group: str, columns: dict[str, str]) -> None:
    check(has_row(output, group, columns), f"no row of {group} has {columns}:\n{output}")


def expect_text(output: str, *texts: str) -> None:
    check(all(text in output for text in texts), f"expected {texts} in:\n{output}")


def await_offsets(queue: Queue, start: int, lag: int) -> None:
    columns = {"TOPIC": queue.name, "PARTITION": "0", "LAG": str(lag)}
    # Kafka reports the start offset of its last state write, which can precede finished records.
    if not isinstance(queue.cluster, Kafka):
        columns["START-OFFSET"] = str(start)
    wait_for(f"the offsets {columns}", lambda: has_row(share_groups(queue, "--describe", "--offsets"), queue.name, columns), 30)


def describe_groups(queue: Queue) -> None:
    """Lists and describes a group that has a member, and fails to change it."""
    name = queue.name
    queue.create()
    queue.produce(range(20))
    worker = queue.worker()
    worker.consume(20)
    check(name in tool(queue, SHARE_GROUPS, "--list").split(), "--list omits the group")
    expect_row(tool(queue, SHARE_GROUPS, "--list", "--state", "stable"), name, {"STATE": "Stable"})
    expect_row(share_groups(queue, "--describe", "--state", "--verbose"), name, {"STATE": "Stable", "#MEMBERS": "1"})
    expect_row(share_groups(queue, "--describe", "--members", "--verbose"), name, {"#PARTITIONS": "1", "ASSIGNMENT": f"{name}:0"})
    expect_row(share_groups(queue, "--describe", "--verbose"), name, {"TOPIC": name, "PARTITION": "0"})
    await_offsets(queue, 20, 0)
    expect_text(share_groups(queue, "--reset-offsets", "--topic", name, "--to-earliest", "--execute"), "not empty")
    # The tool prints the broker's own message for NON_EMPTY_GROUP.
    message = "not empty" if isinstance(queue.cluster, Kafka) else "has 1 worker"
    expect_text(share_groups(queue, "--delete-offsets", "--topic", name), message)
    expect_text(share_groups(queue, "--delete"), "not EMPTY")
    worker.close()
    expect_row(share_groups(queue, "--describe", "--state"), name, {"STATE": "Empty", "#MEMBERS": "0"})


def change_groups(queue: Queue) -> None:
    """Resets an empty group, deletes its offsets, and deletes it."""
    name = queue.name

    def reset(offset: int, *arguments: str) -> None:
        expect_row(share_groups(queue, "--reset-offsets", *arguments), name, {"TOPIC": name, "PARTITION": "0", "NEW-OFFSET": str(offset)})

    def consume_all() -> None:
        worker = queue.worker("librdkafka")
        queue.expect(worker.consume(20), [(offset, 1) for offset in range(20)])
        worker.close()

    queue.create()
    queue.produce(range(20))
    consume_all()
    reset(0, "--topic", name, "--to-earliest", "--dry-run")
    await_offsets(queue, 20, 0)
    reset(0, "--all-topics", "--to-datetime", "2020-01-01T00:00:00.000", "--execute")
    consume_all()
    reset(0, "--topic", name, "--to-earliest", "--execute")
    consume_all()
    queue.produce(range(5))
    await_offsets(queue, 20, 5)
    reset(25, "--topic", f"{name}:0", "--to-latest", "--execute")
    queue.expect_finished()
    expect_text(share_groups(queue, "--delete-offsets", "--topic", name), "Successful")
    output = share_groups(queue, "--describe", "--offsets")
    check(not has_row(output, name, {"TOPIC": name}), f"the offsets were not deleted:\n{output}")
    expect_text(share_groups(queue, "--delete"), "successful")
    check(name not in tool(queue, SHARE_GROUPS, "--list").split(), "--list contains the deleted group")


def configure_groups(queue: Queue) -> None:
    """Sets, describes and deletes the settings of a group that does not exist yet."""
    lock, isolation = "share.record.lock.duration.ms", "share.isolation.level"

    def configs(*arguments: str) -> str:
        return tool(queue, CONFIGS, "--group", queue.name, *arguments)

    expect_text(configs("--alter", "--add-config", f"{lock}=20000,{isolation}=read_committed"), "Completed updating config")
    expect_text(configs("--describe"), f"{lock}=20000", f"{isolation}=read_committed")
    expect_text(tool(queue, CONFIGS, "--entity-type", "groups", "--describe"), queue.name, f"{lock}=20000")
    for invalid in (f"{isolation}=sometimes", "share.no.such.setting=1"):
        expect_text(configs("--alter", "--add-config", invalid), "InvalidConfigurationException")
    expect_text(configs("--alter", "--delete-config", lock), "Completed updating config")
    expect_text(configs("--describe", "--all"), f"{lock}=30000", f"{isolation}=read_committed", "share.auto.offset.reset=latest")


ALL = [describe_groups, change_groups, configure_groups]
