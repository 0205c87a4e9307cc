"""Failures during a transaction. Each client runs the scenarios in a thread of its own."""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from client import Client, History
from clusters import Cluster
from wire import GROUP, TRANSACTION

LONG_TIMEOUT_MS = 600_000
SHORT_TIMEOUT_MS = 4_000
# Longer than a broker delays a response, so that clients get an error and retry.
OUTAGE_S = 3
TOPIC_MISSING_S = 1
PRODUCER_EXPIRY_S = 2
IDLE_S = 4 * PRODUCER_EXPIRY_S


class Test:
    """One client's run of a scenario. The rival is a second process of the same client."""

    def __init__(self, name: str, cluster: Cluster, client: Client, rival: Client, lockstep: Lockstep) -> None:
        self.cluster, self.client, self.rival, self.lockstep = cluster, client, rival, lockstep
        self.history = client.history = rival.history = History()
        self.topic = self.transactional_id = name
        self.replicas = sorted(cluster.brokers)

    def set_up(self) -> None:
        self.create_topic()

    def create_topic(self) -> None:
        self.cluster.create_topic(self.topic, [self.replicas])

    def delete_topic(self) -> None:
        self.cluster.delete_topic(self.topic)
        self.history.committed.clear()
        self.client.uncommitted.clear()

    def create_other(self, replicas: list[list[int]]) -> str:
        other = f"{self.topic}-other"
        self.cluster.create_topic(other, replicas)
        return other

    def init(self, timeout_ms: int = LONG_TIMEOUT_MS) -> str:
        return f"init {self.transactional_id} {timeout_ms}"

    def send(self, value: str, topic: str | None = None) -> str:
        return f"send {topic or self.topic} 1 {value}"

    def open(self) -> None:
        self.client.prepare(self.init(), "begin", self.send("first"))

    def time_out(self, topic: str | None = None) -> None:
        self.client.prepare(self.init(SHORT_TIMEOUT_MS), "begin", self.send("first", topic))
        self.await_completion()

    def await_completion(self) -> None:
        # Earlier versions of Timberline report Empty.
        self.cluster.await_state(self.transactional_id, "CompleteCommit", "CompleteAbort", "Empty")

    def proceed(self, *steps: str) -> None:
        """Acts as an application does: aborts if a step fails, and then tries another transaction."""
        another = "begin", self.send("next"), "commit"
        if self.client.run(*steps):
            self.client.run(*another)
            return
        # librdkafka notices only in the next transaction that a rejected batch has consumed a sequence number.
        for _ in range(2):
            if not self.client.run("abort") or self.client.run(*another):
                return


class Lockstep:
    """Lets all clients share each outage, since restarting Kafka is slow."""

    def __init__(self, clients: int) -> None:
        self.barrier = threading.Barrier(clients)
        self.result = None

    def once[T](self, action: Callable[[], T]) -> T:
        """Runs the action in one thread when all have arrived, and returns its result to all."""
        if self.barrier.wait() == 0:
            self.result = action()
        self.barrier.wait()
        return self.result


class OutageTest(Test):
    """All clients have the same coordinators. The bystander is a broker that is neither a coordinator nor the topic's leader."""

    def set_up(self) -> None:
        self.coordinator, self.transactional_id = self.shared_coordinator(TRANSACTION)
        group_coordinator, self.topic = self.shared_coordinator(GROUP)
        self.bystander = min(self.cluster.brokers - {self.coordinator, group_coordinator})
        self.replicas.sort(key=lambda broker: broker in (self.coordinator, self.bystander))
        self.create_topic()

    def shared_coordinator(self, key_type: int) -> tuple[int, str]:
        broker = self.lockstep.once(lambda: self.cluster.coordinator(key_type, self.topic))
        keys = (f"{self.topic}-{suffix}" for suffix in range(1000))
        return broker, next(key for key in keys if self.cluster.coordinator(key_type, key) == broker)

    def open_on_bystander(self) -> None:
        """Opens a transaction with a marker that only the bystander can write."""
        other = self.create_other([[self.bystander]])
        self.open()
        self.client.prepare(self.send("first", other))

    def kill(self, brokers: set[int]) -> None:
        self.lockstep.once(lambda: self.cluster.kill(brokers))

    def restart(self, brokers: set[int]) -> None:
        self.lockstep.once(lambda: self.cluster.restart(brokers))
        self.lockstep.once(self.cluster.await_health)

    def without(self, brokers: set[int], *steps: str) -> None:
        """Kills the brokers, and restarts them during the last step."""
        self.kill(brokers)
        self.client.run(*steps[:-1])
        self.client.start(steps[-1])
        time.sleep(OUTAGE_S)
        self.restart(brokers)
        self.client.finish()


Scenario = Callable[..., None]


@dataclass
class Suite:
    """Scenarios that share a cluster."""

    name: str
    test: type[Test] = Test
    brokers: int = 3
    producer_expiry_s: int = 86_400
    scenarios: list[Scenario] = field(default_factory=list)

    def add(self, scenario: Scenario) -> Scenario:
        self.scenarios.append(scenario)
        return scenario


BASIC = Suite("basic")
EXPIRY = Suite("expiry", brokers=1, producer_expiry_s=PRODUCER_EXPIRY_S)
OUTAGE = Suite("outage", OutageTest)
SUITES = BASIC, EXPIRY, OUTAGE


def supports(client: str, scenario: Scenario) -> bool:
    """franz-go commits offsets only for its own consumer, and keeps writing to the ID of a deleted topic."""
    return client != "franz" or not scenario.__name__.startswith(("offsets", "topic_made_again", "topic_missing"))


@BASIC.add
def timeout_too_long(test: Test) -> None:
    test.client.run(test.init(3_600_000))


@BASIC.add
def abort_of_nothing(test: Test) -> None:
    test.proceed(test.init(), "begin", "abort")


@BASIC.add
def replaced_then_commit(test: Test) -> None:
    test.open()
    test.rival.prepare(test.init(), "begin", test.send("rival"), "commit")
    test.proceed("commit")


@BASIC.add
def replaced_then_send(test: Test) -> None:
    test.open()
    test.rival.prepare(test.init(), "begin", test.send("rival"), "commit")
    test.proceed(test.send("second"), "commit")


@BASIC.add
def late_commit(test: Test) -> None:
    test.time_out()
    test.proceed("commit")


@BASIC.add
def late_abort(test: Test) -> None:
    test.time_out()
    test.proceed("abort")


@BASIC.add
def late_send(test: Test) -> None:
    test.time_out()
    test.proceed(test.send("second"), "commit")


@BASIC.add
def late_send_to_new_partition(test: Test) -> None:
    """The transaction that timed out wrote only to another topic."""
    test.time_out(test.create_other([test.replicas]))
    test.proceed(test.send("second"), "commit")


@BASIC.add
def offsets_late(test: Test) -> None:
    test.client.prepare(f"visit {test.topic} one")
    test.time_out()
    test.proceed(f"offsets {test.topic}", "commit")


@BASIC.add
def offsets_of_a_member_that_left(test: Test) -> None:
    test.open()
    test.proceed(f"visit {test.topic}", f"offsets {test.topic}", "commit")


@BASIC.add
def offsets_of_a_replaced_instance(test: Test) -> None:
    test.open()
    test.client.prepare(f"visit {test.topic} one")
    test.rival.prepare(f"visit {test.topic} one")
    test.proceed(f"offsets {test.topic}", "commit")


@BASIC.add
def offsets_of_an_old_generation(test: Test) -> None:
    test.open()
    test.client.prepare(f"join {test.topic}")
    test.rival.prepare(f"visit {test.topic}")
    test.proceed(f"offsets {test.topic}", "commit")


@BASIC.add
def topic_deleted(test: Test) -> None:
    other = test.create_other([[broker] for broker in test.replicas])
    test.open()
    test.client.prepare(f"send {other} 3 first")
    test.cluster.delete_topic(other)
    test.proceed("commit")


@BASIC.add
def topic_made_again(test: Test) -> None:
    test.open()
    test.delete_topic()
    test.create_topic()
    test.proceed(test.send("second"), "commit")


@BASIC.add
def topic_missing_for_a_while(test: Test) -> None:
    test.open()
    test.client.prepare("commit", "begin")
    test.await_completion()
    test.delete_topic()
    test.client.start(test.send("second"))
    time.sleep(TOPIC_MISSING_S)
    test.create_topic()
    test.proceed("commit" if test.client.finish() else "abort")


@BASIC.add
def topic_grown(test: Test) -> None:
    test.open()
    test.cluster.grow_topic(test.topic, 2)
    test.proceed(f"send {test.topic} 2 second", "commit")


@EXPIRY.add
def idle_between_transactions(test: Test) -> None:
    test.open()
    test.client.prepare("commit")
    time.sleep(IDLE_S)
    test.proceed("begin", test.send("second"), "commit")


@EXPIRY.add
def idle_in_transaction(test: Test) -> None:
    test.open()
    time.sleep(IDLE_S)
    test.proceed(test.send("second"), "commit")


@OUTAGE.add
def coordinator_killed(test: OutageTest) -> None:
    test.open()
    test.without({test.coordinator}, "commit")
    # An application that does not know the result of a commit needs a new producer.
    test.proceed(test.init())


@OUTAGE.add
def coordinator_without_majority(test: OutageTest) -> None:
    other = test.create_other([[test.coordinator]])
    test.client.prepare(test.init(), "begin", test.send("first", other), "commit", "begin")
    test.await_completion()
    test.without(test.cluster.brokers - {test.coordinator}, test.send("second", other))
    test.proceed("commit")


@OUTAGE.add
def send_while_ending(test: OutageTest) -> None:
    test.open_on_bystander()
    test.without({test.bystander}, "commit", "begin", test.send("second"))
    test.proceed("commit")


@OUTAGE.add
def init_while_ending(test: OutageTest) -> None:
    test.open_on_bystander()
    test.without({test.bystander}, test.init())
    test.proceed()


@OUTAGE.add
def offsets_while_ending(test: OutageTest) -> None:
    test.client.prepare(f"join {test.topic}")
    test.open_on_bystander()
    test.without({test.bystander}, "commit", "begin", f"offsets {test.topic}")
    test.proceed("commit")


@OUTAGE.add
def commit_repeated(test: OutageTest) -> None:
    """The coordinator dies after it has logged the commit and before all markers are written."""
    test.open_on_bystander()
    test.kill({test.bystander})
    test.client.start("commit")
    # Kafka skips the marker if it already knows that the partition has no leader.
    test.cluster.await_state(test.transactional_id, "PrepareCommit", "CompleteCommit")
    test.kill({test.coordinator})
    test.restart({test.bystander, test.coordinator})
    test.proceed(*([] if test.client.finish() else [test.init()]))
