"""What the workers of one queue did, and the guarantees that it must show."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

ATTEMPTS, BACKOFF_S = 8, 0.2
# Java and franz-go prefetch, so a copy that the application sees this soon after an acceptance may have left the broker before it.
PREFETCH_S = 0.25
# A leader that resumes after a pause may deliver from its old state until it notices its successor, as the manual says.
NOTICE_S = 1
OUTCOMES = ("accepted", "dead_lettered", "dropped", "discarded", "lost", "skipped")

Position = tuple[int, int]


class Run(NamedTuple):
    """One delivery to the application."""

    position: Position
    job: str
    attempt: int
    began: float
    # When the worker decided, and when the broker confirmed that.
    ended: float
    confirmed: float | None

    @property
    def verdict(self) -> str:
        return verdict(self.job, self.attempt)


def verdict(job: str, attempt: int) -> str:
    """A job is KEY:SEQUENCE:ACTION. The action is `reject`, or the number of attempts that fail."""
    action = job.split(":")[2]
    return "reject" if action == "reject" else "release" if attempt <= int(action) else "accept"


@dataclass
class History:
    jobs: dict[Position, str] = field(default_factory=dict)
    runs: list[Run] = field(default_factory=list)
    dead_letters: list[tuple[Position, str]] = field(default_factory=list)
    # When the cluster was replaced by a restored one, and how many copies that one has repeated.
    restored_at: float = 0
    repeated_copies: int = 0
    # When a paused broker resumed.
    resumed_at: list[float] = field(default_factory=list)

    def set_dead_letters(self, letters: list[tuple[float, Position, str]]) -> None:
        """Takes each with the time of its batch. A restored cluster may repeat the last batch of each partition, as the manual says."""
        earlier = [(time, position) for time, position, _ in letters if time < self.restored_at]
        last = {position[0]: time for time, position in sorted(earlier)}
        repeatable = {position for time, position in earlier if time == last[position[0]]}
        self.dead_letters = []
        for time, position, job in letters:
            if time >= self.restored_at and position in repeatable:
                repeatable.remove(position)
            else:
                self.dead_letters.append((position, job))
        self.repeated_copies = len(letters) - len(self.dead_letters)

    def by_position(self) -> dict[Position, list[Run]]:
        runs = defaultdict(list)
        for run in sorted(self.runs, key=lambda run: run.began):
            runs[run.position].append(run)
        return runs

    def repeats(self) -> int:
        """The number of runs beyond the first of each job."""
        return len(self.runs) - len(self.by_position())

    def violations(self, is_ordered: bool) -> list[str]:
        runs, letters = self.by_position(), Counter(position for position, _ in self.dead_letters)
        # A job may be stored although its producer got no response.
        jobs = {run.position: run.job for run in self.runs} | self.jobs
        found = [f"wrong content: {run}" for run in self.runs if run.job != jobs[run.position]]
        found += [f"wrong dead letter: {position} {job}" for position, job in self.dead_letters if jobs.get(position) != job]
        for position, job in jobs.items():
            found += [f"{flaw}: {position} {job} {runs[position]}" for flaw in flaws(job, runs[position], letters[position], self.resumed_at)]
        return found + (list(overtakers(jobs, runs)) if is_ordered else [])


def flaws(job: str, runs: list[Run], letters: int, resumed_at: list[float]) -> Iterator[str]:
    accepted = [run for run in runs if run.verdict == "accept"]
    if not accepted and not letters:
        yield "lost"
    if letters > 1:
        yield "duplicate dead letter"
    if letters and verdict(job, ATTEMPTS) == "accept":
        yield "good job dead-lettered"
    for first in accepted:
        later = [run for run in runs if first.confirmed and run.began > first.confirmed + PREFETCH_S and run.attempt >= first.attempt]
        # A former leader cannot commit a failure, and so cannot begin a further attempt.
        if any(run.attempt > first.attempt or not any(0 <= run.began - time < NOTICE_S for time in resumed_at) for run in later):
            yield "delivered after a confirmed acceptance"
    for before, after in pairwise(runs):
        is_retry = before.verdict == "release" and before.confirmed and after.attempt == before.attempt + 1
        is_only = sum(run.attempt == before.attempt for run in runs) == 1
        if is_retry and is_only and after.began < before.ended + BACKOFF_S - 0.01:
            yield "back-off too short"


def overtakers(jobs: Mapping[Position, str], runs: Mapping[Position, list[Run]]) -> Iterator[str]:
    by_key = defaultdict(list)
    for position in sorted(jobs):
        by_key[position[0], jobs[position].split(":")[0]].append(position)
    for positions in by_key.values():
        for before, after in pairwise(positions):
            ends = [run.began if run.attempt >= ATTEMPTS else run.ended for run in runs[before] if run.verdict != "release" or run.attempt >= ATTEMPTS]
            if runs[after] and not any(end <= runs[after][0].began for end in ends):
                yield f"began before its predecessor ended: {runs[after][0]} after {runs[before]}"


def miscounts(queue: Mapping[str, Any], history: History) -> list[str]:
    """Checks the description of a drained queue: every offset has been counted once, and none as lost."""
    offsets, counted = sum(partition["end"] for partition in queue["partitions"]), sum(queue[outcome] for outcome in OUTCOMES)
    letters = len(history.dead_letters)
    expected = {"dead_lettered": letters, "awaiting_redrive": letters + history.repeated_copies, "lost": 0, "dropped": 0}
    found = [f"{name} is {queue[name]}, not {count}" for name, count in expected.items() if queue[name] != count]
    return found + ([] if offsets == counted else [f"{offsets} offsets have {counted} outcomes"])


def control() -> list[str]:
    """Returns the kinds of violations that go unnoticed in histories that have them."""
    first, second = Run((0, 0), "k:0:0", 1, 1, 2, 3), Run((0, 1), "k:1:0", 1, 4, 5, 6)
    jobs = {run.position: run.job for run in (first, second)}
    failing = first._replace(job="k:0:1")
    broken = {
        "lost": History(jobs, [first]),
        "wrong content": History(jobs, [first, second._replace(job="k:9:0")]),
        "good job dead-lettered": History(jobs, [first, second], [(first.position, first.job)]),
        "duplicate dead letter": History(jobs, [first, second], [(first.position, first.job)] * 2),
        "delivered after a confirmed acceptance": History(jobs, [first, second, first._replace(began=9)]),
        "began before its predecessor ended": History(jobs, [first, second._replace(began=1.5)]),
        "back-off too short": History({}, [failing, failing._replace(attempt=2, began=2.1)]),
    }
    missed = [kind for kind, history in broken.items() if not any(line.startswith(kind) for line in history.violations(True))]
    restored = History(restored_at=3)
    restored.set_dead_letters([(time, run.position, run.job) for time, run in [(1, first), (2, second), (4, first), (4, second), (5, second)]])
    missed += [] if restored.repeated_copies == 1 else ["copies that a restore repeats"]
    for resumed, attempt, is_allowed in [(8.5, 1, True), (8.5, 2, False), (7.5, 1, False), (9.5, 1, False)]:
        paused = History(jobs, [first, second, first._replace(began=9, attempt=attempt)], resumed_at=[resumed])
        missed += [f"attempt {attempt} after a pause until {resumed}"] if bool(paused.violations(True)) == is_allowed else []
    return missed + History(jobs, [first, second]).violations(True)
