"""stories.py NAME COMMAND…: what a client makes of things that go wrong in a transaction.

Prints a line for each story: the steps that failed, and what a reader of committed records gets. STORIES names some.
The command takes steps from standard input, and answers each with a line, `ok` or `ERROR: text`:

    init ID TIMEOUT_MS             a new producer
    begin, commit, abort
    send TOPIC PARTITIONS VALUE    to so many partitions; waits for the acknowledgements
    visit TOPIC [INSTANCE]         a consumer joins the group of the topic's name, and is closed
    join TOPIC                     the same, but it stays; `offsets` names the generation in which it joined
    offsets TOPIC                  commits an offset in the transaction, as that member
"""

import contextlib
import json
import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Callable

PATIENCE_S = 90
# Longer than a broker holds a call, so that clients are refused and ask again.
AWAY_S = 3
# Longer than a decision takes, and shorter than its answer is held.
DECIDED_S = 0.4
# franz-go commits offsets only for its own consumer, and goes on writing to the id of a deleted topic.
NOT_FRANZ = ("offsets", "topic_made_again", "topic_missing")


def timberline(*arguments: str) -> str:
    command = [os.environ["TIMBERLINE"], *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=PATIENCE_S).stdout


def until(holds: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError
        time.sleep(0.2)


def is_healthy() -> bool:
    command = [os.environ["TIMBERLINE"], "cluster", "health"]
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


def leaders(topic: str) -> set[str]:
    partitions = json.loads(timberline("topic", "describe", topic, "-o", "json"))["partitions"]
    return {str(one["leader"]) for one in partitions}


class Client:
    def __init__(self, command: list[str], failures: list[str]) -> None:
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.failures = failures

    def start(self, step: str) -> None:
        self.step = step
        print(step, file=self.process.stdin, flush=True)

    def finish(self) -> bool:
        if not select.select([self.process.stdout], [], [], PATIENCE_S)[0]:
            raise TimeoutError(self.step)
        answer = self.process.stdout.readline().strip()
        print(f"step {self.step}: {answer}", file=sys.stderr)
        if answer != "ok":
            self.failures.append(f"{self.step.split()[0]} {answer.split(':')[0]}")
        return answer == "ok"

    def take(self, *steps: str) -> bool:
        """Up to the first that fails."""
        for step in steps:
            self.start(step)
            if not self.finish():
                return False
        return True


class Story:
    """Its topic, group and transactional id have the same name."""

    def __init__(self, name: str, client: Client, rival: Client) -> None:
        self.name, self.client, self.rival = name, client, rival
        self.create()

    def create(self) -> None:
        timberline("topic", "create", self.name, "--partitions", "1")

    def init(self, timeout_ms: int = 60_000) -> str:
        return f"init {self.name} {timeout_ms}"

    def send(self, value: str) -> str:
        return f"send {self.name} 1 {value}"

    def open(self, timeout_ms: int = 60_000) -> None:
        self.client.take(self.init(timeout_ms), "begin", self.send("first"))

    def go_on(self, *steps: str) -> None:
        """As an application does: aborts if a step fails, and tries another transaction."""
        another = "begin", self.send("next"), "commit"
        if self.client.take(*steps):
            self.client.take(*another)
            return
        # librdkafka finds out only in the next transaction that a refused batch has used up a sequence.
        for _ in range(2):
            if not self.client.take("abort") or self.client.take(*another):
                return

    def time_out(self) -> None:
        self.open(4_000)
        until(lambda: self.name not in timberline("transaction", "list", "--older-than", "1ms"))

    def coordinator(self) -> str:
        return re.findall(r"coordinator +broker (\d+)", timberline("transaction", "describe", self.name))[0]

    def without(self, brokers: list[str], *steps: str) -> None:
        """The brokers return during the last step."""
        for broker in brokers:
            timberline("dev", "kill", broker)
        self.client.take(*steps[:-1])
        self.client.start(steps[-1])
        time.sleep(AWAY_S)
        for broker in brokers:
            timberline("dev", "restart", broker)
        self.client.finish()
        until(is_healthy)

    def open_on_lone_replicas(self) -> str:
        """Returns a broker without which the transaction can't end everywhere."""
        lone = f"{self.name}-lone"
        timberline("topic", "create", lone, "--partitions", "3", "--replication-factor", "1")
        self.open()
        self.client.take(f"send {lone} 3 first")
        return min(leaders(lone) - {self.coordinator()})


def timeout_too_long(story: Story) -> None:
    story.client.take(story.init(3_600_000))


def abort_of_nothing(story: Story) -> None:
    story.go_on(story.init(), "begin", "abort")


def replaced_then_commit(story: Story) -> None:
    story.open()
    story.rival.take(story.init(), "begin", story.send("rival"), "commit")
    story.go_on("commit")


def replaced_then_send(story: Story) -> None:
    story.open()
    story.rival.take(story.init(), "begin", story.send("rival"), "commit")
    story.go_on(story.send("second"), "commit")


def late_commit(story: Story) -> None:
    story.time_out()
    story.go_on("commit")


def late_abort(story: Story) -> None:
    story.time_out()
    story.go_on("abort")


def late_send(story: Story) -> None:
    story.time_out()
    story.go_on(story.send("second"), "commit")


def offsets_late(story: Story) -> None:
    story.client.take(f"visit {story.name} one")
    story.time_out()
    story.go_on(f"offsets {story.name}", "commit")


def offsets_of_a_member_that_left(story: Story) -> None:
    story.open()
    story.go_on(f"visit {story.name}", f"offsets {story.name}", "commit")


def offsets_of_a_replaced_instance(story: Story) -> None:
    story.open()
    story.client.take(f"visit {story.name} one")
    story.rival.take(f"visit {story.name} one")
    story.go_on(f"offsets {story.name}", "commit")


def offsets_of_an_old_generation(story: Story) -> None:
    story.open()
    story.client.take(f"join {story.name}")
    story.rival.take(f"visit {story.name}")
    story.go_on(f"offsets {story.name}", "commit")


def topic_deleted(story: Story) -> None:
    other = f"{story.name}-other"
    timberline("topic", "create", other, "--partitions", "3")
    story.open()
    story.client.take(f"send {other} 3 first")
    timberline("topic", "delete", other, "--yes")
    story.go_on("commit")


def topic_made_again(story: Story) -> None:
    story.open()
    timberline("topic", "delete", story.name, "--yes")
    story.create()
    story.go_on(story.send("second"), "commit")


def topic_missing_for_a_while(story: Story) -> None:
    story.open()
    story.client.take("commit", "begin")
    timberline("topic", "delete", story.name, "--yes")
    story.client.start(story.send("second"))
    time.sleep(1)
    # The client may have made it by now.
    with contextlib.suppress(subprocess.CalledProcessError):
        story.create()
    story.go_on("commit" if story.client.finish() else "abort")


def topic_grown(story: Story) -> None:
    story.open()
    timberline("topic", "add-partitions", story.name, "--total", "2")
    story.go_on(f"send {story.name} 2 second", "commit")


def coordinator_killed(story: Story) -> None:
    story.open()
    story.without([story.coordinator()], "commit")
    # Who does not know how a commit ended needs a new producer.
    story.go_on(story.init())


def coordinator_without_majority(story: Story) -> None:
    lone = f"{story.name}-lone"
    timberline("topic", "create", lone, "--replication-factor", "1")
    story.client.take(story.init(), "begin", f"send {lone} 1 first", "commit", "begin")
    story.without(sorted({"1", "2", "3"} - leaders(lone)), f"send {lone} 1 second")
    story.go_on("commit")


def send_while_ending(story: Story) -> None:
    story.without([story.open_on_lone_replicas()], "commit", "begin", story.send("second"))
    story.go_on("commit")


def init_while_ending(story: Story) -> None:
    story.without([story.open_on_lone_replicas()], story.init())
    story.go_on()


def offsets_while_ending(story: Story) -> None:
    story.client.take(f"join {story.name}")
    story.without([story.open_on_lone_replicas()], "commit", "begin", f"offsets {story.name}")
    story.go_on("commit")


def commit_repeated(story: Story) -> None:
    """The coordinator dies between its decision and its answer, which waits for a partition that is away."""
    away, coordinator = story.open_on_lone_replicas(), story.coordinator()
    timberline("dev", "kill", away)
    story.client.start("commit")
    time.sleep(DECIDED_S)
    timberline("dev", "kill", coordinator)
    for broker in away, coordinator:
        timberline("dev", "restart", broker)
    committed = story.client.finish()
    until(is_healthy)
    story.go_on(*([] if committed else [story.init()]))


STORIES = [
    timeout_too_long,
    abort_of_nothing,
    replaced_then_commit,
    replaced_then_send,
    late_commit,
    late_abort,
    late_send,
    offsets_late,
    offsets_of_a_member_that_left,
    offsets_of_a_replaced_instance,
    offsets_of_an_old_generation,
    topic_deleted,
    topic_made_again,
    topic_missing_for_a_while,
    topic_grown,
    coordinator_killed,
    coordinator_without_majority,
    send_while_ending,
    init_while_ending,
    offsets_while_ending,
    commit_repeated,
]


def main(name: str, command: list[str]) -> None:
    failures: list[str] = []
    clients = Client(command, failures), Client(command, failures)
    try:
        for tell in STORIES:
            title = tell.__name__
            if name == "franz" and title.startswith(NOT_FRANZ) or not re.search(os.environ.get("STORIES", ""), title):
                continue
            failures.clear()
            story = Story(f"{name}-{title.replace('_', '-')}", *clients)
            tell(story)
            # What a producer that gave up has left open is aborted.
            story.rival.take(story.init())
            read = sorted(timberline("consume", story.name, "-e", "--committed", "-f", "%v\n").split())
            print(f"{name} {title}: {', '.join(failures) or 'no error'}; read {' '.join(read) or 'nothing'}", flush=True)
    finally:
        for client in clients:
            client.process.kill()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
