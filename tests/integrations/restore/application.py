"""Runs Sums.java, and checks its topics."""

import os
import re
from collections import Counter
from typing import NamedTuple

from tests.common.brokers import KAFKA, Cluster
from tests.common.processes import check, spawn, wait_for

INPUT, OUTPUT, CHANGELOG = "numbers", "sums", "sums-state-changelog"


class Sum(NamedTuple):
    number: int
    total: int


def read(cluster: Cluster, topic: str, committed: bool = True) -> list[list[str]]:
    """Returns the words of each record's key and value. Records with the same key are in order."""
    text = cluster.command("consume", topic, "--until-end", "-f", r"%k %v\n", "--committed" if committed else "--uncommitted")
    return [line.split() for line in text.splitlines()]


def read_input(cluster: Cluster) -> set[int]:
    numbers = [int(number) for _, number in read(cluster, INPUT)]
    check(len(numbers) == len(set(numbers)), "the input contains a number twice")
    return set(numbers)


def read_output(cluster: Cluster) -> list[Sum]:
    """Requires that no number is added twice, and that each sum is the previous sum of its key plus its number."""
    sums: list[Sum] = []
    totals: Counter[str] = Counter()
    for digit, number, total in read(cluster, OUTPUT):
        totals[digit] += int(number)
        check(number.endswith(digit) and int(total) == totals[digit], f"key {digit}: the sum at {number} is {total}, not {totals[digit]}")
        sums.append(Sum(int(number), int(total)))
    repeated = [number for number, count in Counter(entry.number for entry in sums).items() if count > 1]
    check(not repeated, f"{len(repeated)} numbers were added more than once: {repeated[:10]}")
    return sums


def unprocessed(numbers: set[int], sums: list[Sum]) -> set[int]:
    """Returns the numbers that have no sum. Requires that every sum has a number in the input."""
    added = {entry.number for entry in sums}
    check(added <= numbers, f"the output has sums for numbers that are not in the input: {sorted(added - numbers)[:10]}")
    return numbers - added


def check_changelog(cluster: Cluster, sums: list[Sum]) -> None:
    """The changelog and the output are written in the same transactions, so they must end with the same sums."""
    state = {int(digit): Sum(int(number), int(total)) for digit, number, total in read(cluster, CHANGELOG)}
    expected = {entry.number % 10: entry for entry in sums}
    check(state == expected, f"the changelog ends with {state}, but the output with {expected}")


class Application:
    """An instance with empty local state. Its input starts at `first` once `start_input` is called."""

    def __init__(self, cluster: Cluster, first: int) -> None:
        self.cluster, self.first = cluster, first
        self.log, self.trigger = cluster.directory / "sums.log", cluster.directory / "produce"
        state = cluster.directory / "state"
        state.mkdir()
        java = ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", f"-Djava.io.tmpdir={state}"]
        java += ["-Dorg.slf4j.simpleLogger.showDateTime=true", "-cp", os.environ["SUMS_CLASSPATH"]]
        self.process = spawn([*java, "Sums", cluster.addresses(KAFKA), state, self.trigger, first], self.log, {})

    def close(self) -> None:
        self.process.kill()
        self.process.wait()

    def check_running(self) -> None:
        self.cluster.check_running()
        check(self.process.poll() is None, f"the application exited: {self.log.read_text()[-1000:]}")

    def start_input(self) -> None:
        """Returns once new numbers have reached the output."""

        def has_new_sums() -> bool:
            self.check_running()
            return any(entry.number >= self.first for entry in read_output(self.cluster))

        self.trigger.touch()
        wait_for("sums of new numbers", has_new_sums, interval_s=0.5)

    def stop_input(self) -> set[int]:
        """Returns the numbers that this instance has produced."""
        self.trigger.unlink()
        match = wait_for("the producer to stop", lambda: re.search(r"^produced (\d+)\n", self.log.read_text(), re.MULTILINE))
        return set(range(self.first, self.first + int(match[1])))

    def await_sums(self, numbers: set[int]) -> None:
        """Waits until the output has exactly one sum for each of the numbers."""

        def is_complete() -> bool:
            self.check_running()
            return not unprocessed(numbers, read_output(self.cluster))

        wait_for(f"the sums of all {len(numbers)} numbers", is_complete, interval_s=0.5)
