"""Runs scenarios.py with real clients. An outcome consists of the steps that failed and the records that a read_committed consumer gets.

`record` runs against Apache Kafka and adds the outcomes to `expected`. A scenario that depends on timing has one line for each outcome
seen. Delete a scenario's lines before recording if the scenario, a client or Kafka has changed.

`check` runs against Timberline and requires one of those outcomes. A line `scenarios: CLIENT SCENARIO | reason` in
compare/known-differences allows other errors, but the consumer must still get the records that were committed.

SCENARIOS is a regular expression that selects by SUITE/SCENARIO, such as `outage/` or `late_`. ROUNDS repeats the scenarios.
"""

import argparse
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from client import Client
from clusters import TESTS, Cluster, Kafka, Timberline
from scenarios import OUTAGE, SUITES, Lockstep, Scenario, Suite, Test, supports

EXPECTED = TESTS / "scenarios/expected"
KNOWN_DIFFERENCES = TESTS / "compare/known-differences"
HEADER = "# Recorded from Apache Kafka by `bash tests/kafka/run record`. Several lines for one client and scenario are alternatives."
CLIENTS = "java", "java-old", "librdkafka", "franz"
SHORT_CLIENTS = "java", "librdkafka"


@dataclass
class Outcome:
    key: str
    errors: list[str]
    committed: list[str]
    read: list[str]

    def records(self) -> str:
        return f"; read {' '.join(self.read) or 'nothing'}"

    def __str__(self) -> str:
        return f"{self.key}: {', '.join(self.errors) or 'no error'}{self.records()}"


def command(client: str, homes: Path) -> list[str]:
    if client == "librdkafka":
        return [sys.executable, str(TESTS / "scenarios/steps.py")]
    if client == "franz":
        return [str(homes / "franz"), "steps"]
    classpath = f"{homes}/{client}/lib/*:{homes}/{client}/classes"
    return ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", classpath, "Steps"]


def run_test(client: str, scenario: Scenario, test: Test) -> Outcome:
    test.set_up()
    scenario(test)
    test.cluster.fence(test.transactional_id)
    committed = sorted(value for topic, value in test.history.committed if topic == test.topic)
    return Outcome(f"{client} {scenario.__name__}", test.history.errors, committed, sorted(test.cluster.read_committed(test.topic)))


def run_suite(suite: Suite, scenarios: list[Scenario], cluster: Cluster, commands: dict[str, list[str]]) -> Iterator[Outcome]:
    with ThreadPoolExecutor(len(commands)) as pool, ExitStack() as cleanup:

        def launch(client: str) -> Client:
            log = cluster.directory.with_name(f"scenarios-{suite.name}-{client}.log")
            return cleanup.enter_context(closing(Client([*commands[client], cluster.bootstrap], log)))

        cleanup.callback(cluster.down)
        cluster.up()
        processes = {client: (launch(client), launch(client)) for client in commands}
        cluster.await_health()
        # Kafka creates its transaction log on first use.
        cluster.fence("warm-up")
        for number, scenario in enumerate(scenarios):
            clients = [client for client in commands if supports(client, scenario)]
            lockstep = Lockstep(len(clients))
            cleanup.callback(lockstep.barrier.abort)
            futures = []
            for client in clients:
                name = f"{client}-{scenario.__name__.replace('_', '-')}-{number}"
                futures.append(pool.submit(run_test, client, scenario, suite.test(name, cluster, *processes[client], lockstep)))
            for future in as_completed(futures):
                yield future.result()


def read_lines(path: Path) -> list[str]:
    return [line for line in path.read_text().splitlines() if line and not line.startswith("#")] if path.exists() else []


def record(outcome: Outcome) -> bool:
    lines = set(read_lines(EXPECTED))
    print(f"{'seen before' if str(outcome) in lines else 'new'}: {outcome}", flush=True)
    EXPECTED.write_text("\n".join([HEADER, *sorted(lines | {str(outcome)})]) + "\n")
    return True


def check(outcome: Outcome) -> bool:
    expected = [line for line in read_lines(EXPECTED) if line.startswith(f"{outcome.key}:")]
    if str(outcome) in expected:
        return True
    is_listed = any(line.split("|")[0].strip() == f"scenarios: {outcome.key}" for line in read_lines(KNOWN_DIFFERENCES))
    # A commit that reported an error may have succeeded. Its records are accepted only if they are also read on Kafka.
    may_have_committed = (
        any(error.startswith("commit ") for error in outcome.errors)
        and Counter(outcome.committed) <= Counter(outcome.read)
        and any(line.endswith(outcome.records()) for line in expected)
    )
    if expected and is_listed and (outcome.read == outcome.committed or may_have_committed):
        print(f"known difference: {outcome}", flush=True)
        return True
    print(f"Timberline: {outcome} (committed {' '.join(outcome.committed) or 'nothing'})")
    for line in expected or ["not recorded"]:
        print(f"     Kafka: {line}", flush=True)
    return False


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=["record", "check"])
    parser.add_argument("homes", type=Path, help="directory in which the clients are installed")
    parser.add_argument("work", type=Path, help="directory for data and logs")
    parser.add_argument("--short", action="store_true", help="only Java and librdkafka, and no broker kills")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    cluster_type, handle = (Kafka, record) if arguments.mode == "record" else (Timberline, check)
    commands = {client: command(client, arguments.homes) for client in (SHORT_CLIENTS if arguments.short else CLIENTS)}
    pattern, rounds = os.environ.get("SCENARIOS", ""), int(os.environ.get("ROUNDS", "1"))
    results: list[bool] = []
    for suite in SUITES:
        scenarios = [one for one in suite.scenarios if re.search(pattern, f"{suite.name}/{one.__name__}")]
        if scenarios and not (arguments.short and suite is OUTAGE):
            cluster = cluster_type(arguments.work / f"scenarios-{suite.name}", suite.brokers, suite.producer_expiry_s)
            with closing(run_suite(suite, scenarios * rounds, cluster, commands)) as outcomes:
                results += map(handle, outcomes)
    print(f"    {len(results)} outcomes, {results.count(False)} unexpected")
    return 0 if results and all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
