"""One scenario per cause of `group explain`, and groups that must get no diagnosis."""

import json
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from case import TIMEOUT_S, Case, timberline, wait
from confluent_kafka import Consumer, Producer, TopicPartition


def logged(*parts: str) -> bool:
    logs = Path(os.environ["TIMBERLINE_DEV_DIR"]).glob("broker-*/log")
    return any(all(part in line for part in parts) for log in logs for line in log.read_text().splitlines())


def begin(case: Case, timeout_ms: int = 600_000) -> Producer:
    producer = Producer({**case.as_admin, "transactional.id": f"writer-{case.name}", "transaction.timeout.ms": timeout_ms})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(case.name, "open", partition=0)
    producer.flush()
    return producer


def healthy(case: Case) -> None:
    """An open transaction does not affect a read_uncommitted consumer."""
    transaction = begin(case)
    case.start(committed=False)
    wait("the first record", lambda: case.received)
    case.repeat(lambda: case.produce(1, 1))
    case.expect_healthy()
    transaction.abort_transaction()


def idle(case: Case) -> None:
    """A consumer that starts at the end has old records before it, and only an aborted one after it."""
    case.produce(5, 5)
    case.seek("--to", "end")
    case.start(start="end")
    transaction = begin(case, timeout_ms=3000)
    wait("the timeout in the log", lambda: logged(f"writer-{case.name}", "exceeded its timeout"))
    case.expect_healthy()
    transaction.purge()


def open_transaction(case: Case) -> None:
    case.produce(3)
    transaction = begin(case)
    case.produce(10)
    case.start()
    case.expect("open_transaction", f"writer-{case.name}", "last stable offset 3")
    restricted = case.explain(case.env)
    assert restricted["findings"][0]["cause"] == "open_transaction" and "writer-" not in str(restricted), restricted
    transaction.commit_transaction()
    case.expect_healthy(0)


def stalled_member(case: Case) -> None:
    case.produce(50)
    case.start(pause=3600)
    case.expect("stalled_member", "Its last heartbeat was", "but not committed")
    if case.client == "grpc":
        case.done.set()
        case.processes[0].kill()
        case.expect("no_members", "no heartbeat")
        assert logged(case.name, "expelled", "session timeout")


def crash_loop(case: Case) -> None:
    case.produce(0, 30)
    case.seek("--partition", "1", "--to", "17")
    case.start(crashes=True)
    case.expect("crash_loop", f"offset 17 of {case.name}/1")


def crash_on_aborted(case: Case) -> None:
    """A read_uncommitted consumer receives aborted records, so a later record is not to blame."""
    begin(case).abort_transaction()
    case.produce(30)
    case.start(crashes=True, committed=False)
    case.expect("crash_loop", f"offset 0 of {case.name}/0")


def crash_before_commit(case: Case) -> None:
    case.produce(30)
    case.repeat(lambda: case.member(crashes=True), 3)
    case.expect("crash_loop", "offset 0")


def quota(case: Case) -> None:
    timberline("quota", "set", "--of-user", case.name, "--consume", "8KiB")
    case.produce(100)
    case.start()
    case.expect("quota", "8192 bytes per second")
    assert "8192" not in str(case.explain(case.env))


def rebalances(case: Case) -> None:
    case.start()
    case.start(lifetime=4)
    case.expect("rebalances", "left")
    assert logged(case.name, "rebalance", "left")


def denied_topic(case: Case) -> None:
    acl = (case.name, "read", f"topic:{case.name}", "--deny")
    timberline("acl", "add", *acl)
    case.produce(5)
    case.start()
    case.expect("access_denied", "access to topic")
    timberline("acl", "remove", *acl)
    case.expect_healthy(0)


def denied_group(case: Case) -> None:
    timberline("acl", "remove", case.name, "read", f"group:{case.name}")
    case.start()
    case.expect("access_denied", "access to group")
    assert "PERMISSION_DENIED" in case.explain(case.env)["status"]


def hot_partition(case: Case) -> None:
    case.produce(1000, 5)
    case.repeat(lambda: case.produce(20, 1), 2)
    case.start(pause=0.2)
    case.expect("hot_partition", f"{case.name}/0", "does not shrink")


def slow_consumers(case: Case) -> None:
    case.produce(500, 500)
    case.start(pause=0.2)
    # Just under 200 s of work remain.
    assert 60_000 < case.expect("slow_consumers", "will catch up")["catch_up_ms"] < 600_000


def records_lost(case: Case) -> None:
    case.produce(10)
    case.seek("--to", "beginning")
    timberline("topic", "config", case.name, "--set", "retention.ms=1000", "--set", "segment.ms=1000", "--yes")
    case.expect("records_lost", "at offset 0, but the log starts at 10")
    timberline("topic", "config", case.name, "--set", "retention.ms=-1")
    case.produce(1)
    case.start()
    wait("the commit", lambda: json.loads(timberline("group", "lag", case.name, "-o", "json"))[0]["committed"] == 11)
    case.expect("records_lost", "at offset 0, but the log starts at 10")


def unassigned(case: Case) -> None:
    """Under the classic protocol, a client notices an added partition only when it refreshes its metadata."""
    case.produce(1, 1)
    case.start()
    wait("both records", lambda: case.received >= 2)
    case.expect_healthy(10)
    timberline("topic", "add-partitions", case.name, "--total", "3")
    timberline("produce", case.name, "--partition", "2", stdin="waiting\n" * 5)
    case.expect("unassigned", f"{case.name}/2")
    added = json.loads(timberline("group", "lag", case.name, "-o", "json"))[2]
    assert (added["committed"], added["end"], added["lag"]) == (None, 5, None)


def offset_beyond_end(case: Case) -> None:
    case.produce(3)
    tool = Consumer({**case.as_admin, "group.id": case.name})
    tool.commit(offsets=[TopicPartition(case.name, 0, 150)], asynchronous=False)
    tool.close()
    case.expect("offset_beyond_end", "offset is 150", "ends at 3")
    assert "is unknown" in timberline("group", "lag", case.name)


def duplicate_instance(case: Case) -> None:
    case.produce(30)
    for _ in range(2):
        case.start(pause=0 if case.protocol == "consumer" else 1, lifetime=20, settings={"group.instance.id": "pod"})
    assert "group seek" not in case.expect("duplicate_instance", '"pod"')["advice"]


def poll_timeout(case: Case) -> None:
    case.produce(30)
    session = {"session.timeout.ms": "6000", "heartbeat.interval.ms": "1000"} if case.protocol == "classic" else {}
    case.start(pause=10, settings={"max.poll.interval.ms": "6000", **session})
    assert "group seek" not in case.expect("poll_timeout")["advice"]


def rejected_join(case: Case) -> None:
    case.produce(1, 1)
    case.start(settings={"partition.assignment.strategy": "range"} if case.client == "classic" else {})
    wait("both records", lambda: case.received >= 2)
    assignor = "org.apache.kafka.clients.consumer.RoundRobinAssignor" if case.client == "java-classic" else "roundrobin"
    settings = {"partition.assignment.strategy": assignor} if case.protocol == "classic" else {"group.remote.assignor": "unknown"}
    case.start(lifetime=5, settings=settings)
    case.expect("rejected_join", "assign")
    assert logged(case.name, "rejected a group member")


def unreadable(case: Case) -> None:
    """The objects of evicted records are missing for a while."""
    tiered = ("remote.storage.enable=true", "segment.bytes=1048576", "local.retention.bytes=0")
    timberline("topic", "config", case.name, *(f"--set={setting}" for setting in tiered))
    timberline("produce", case.name, "--partition", "0", stdin=("x" * 100_000 + "\n") * 40)

    def described() -> Any:
        return json.loads(timberline("topic", "describe", case.name, "-o", "json"))

    wait("the eviction", lambda: described()["partitions"][0]["tier"]["local_start_offset"] >= 20)
    directory = next(Path(os.environ["TIMBERLINE_DEV_DIR"]).glob(f"*/*/topics/{described()['topic_id'].replace('-', '')}"))
    objects = list(directory.glob("0/*.seg"))
    for path in objects:
        path.rename(path.with_suffix(".away"))
    case.seek("--to", "beginning")
    case.start()
    case.expect("unreadable", f"{case.name}/0")
    for path in objects:
        path.with_suffix(".away").rename(path)
    wait("all records", lambda: case.received >= 40)


def no_leader(case: Case) -> None:
    case.produce(1, 1)
    case.start()
    wait("both records", lambda: case.received >= 2)
    leader = str(json.loads(timberline("topic", "describe", case.name, "-o", "json"))["partitions"][0]["leader"])
    timberline("dev", "kill", leader)
    try:
        case.expect("no_leader", f"{case.name}/0")
    finally:
        timberline("dev", "restart", leader)


def run(scenario: Callable[[Case], None], client: str) -> bool:
    if sys.argv[1:] and scenario.__name__ not in sys.argv[1:] or client in IMPOSSIBLE.get(scenario, ()):
        return True
    case = Case(scenario.__name__, client)
    try:
        scenario(case)
    except AssertionError as error:
        print(f"FAILED: {case.name}: {error}", flush=True)
        return False
    finally:
        case.close()
    return True


CLIENTS = os.environ["CLIENTS"].split()
# The clients that cannot cause a situation, because the broker assigns their partitions or they lack the setting.
IMPOSSIBLE = {
    unassigned: ("consumer", "grpc", "java-consumer"),
    duplicate_instance: ("grpc",),
    poll_timeout: ("grpc", "franz"),
    rejected_join: ("grpc",),
}
CONCURRENT = [stalled_member, healthy, idle, open_transaction, crash_loop, quota, rebalances, denied_topic, denied_group, hot_partition,
              slow_consumers, records_lost, crash_before_commit, unassigned, offset_beyond_end, duplicate_instance, poll_timeout, rejected_join, unreadable,
              crash_on_aborted]
ALONE = [no_leader]
if "franz" in CLIENTS:
    # Beside other JVMs, one starts too slowly to restart four times within the timeout.
    CONCURRENT.remove(rebalances)
    ALONE.append(rebalances)
# Many JVMs at once would starve the brokers.
with ThreadPoolExecutor(5 if "franz" in CLIENTS else 12) as pool:
    running = [pool.submit(run, scenario, client) for scenario in CONCURRENT for client in CLIENTS]
sys.exit(not all([future.result() for future in running] + [run(scenario, client) for scenario in ALONE for client in CLIENTS]))
