"""Runs the clients' own share tests, which `run` builds from their published sources."""

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.common.processes import check, environment
from tests.kafka.queues.workers import HOME, Queue

TIMEOUT_S = 1800
FRANZ = ["TestShareGroup", "TestShareGroupAckOnClose", "TestShareGroupOffsetsAdmin", "TestShareGroupETL"]
# Checks a filter in the client, and needs the topic __consumer_offsets.
FRANZ_ON_KAFKA = ["TestConsumeRegexShareSkipsInternal"]
# 0182, 0183 and 0186 use only librdkafka's mock broker.
LIBRDKAFKA = [f"0{number}" for number in (*range(170, 182), 184, 185)]


def execute(queue: Queue, command: list[str], variables: Mapping[str, str], failure: str) -> tuple[str, Path]:
    """Returns the output and its file. If the command fails, reports the lines that match `failure`."""
    log = queue.cluster.directory / f"{queue.name}.log"
    with log.open("w") as file:
        env = environment(variables)
        status = subprocess.run(command, cwd=log.parent, env=env, stdout=file, stderr=file, timeout=TIMEOUT_S, check=False).returncode
    output = log.read_text(errors="replace")
    check(status == 0, "\n".join([f"exit status {status}; see {log}", *re.findall(failure, output)[:8]]))
    return output, log


def franz(queue: Queue, test: str, records: int) -> None:
    variables = {"KGO_SEEDS": queue.cluster.bootstrap, "KGO_TEST_RF": "3", "KGO_TEST_RECORDS": str(records)}
    output, log = execute(queue, [str(HOME / "franz-tests"), "-test.v", f"-test.run=^{test}$"], variables, r"\w+_test\.go:\d+: .*")
    check(f"--- PASS: {test} " in output, f"the test was skipped; it needs version 2 of ShareFetch and ShareAcknowledge. See {log}")


def librdkafka(queue: Queue, test: str) -> None:
    home, configuration = HOME / "librdkafka", queue.cluster.directory / f"{queue.name}.conf"
    configuration.write_text(f"bootstrap.servers={queue.cluster.bootstrap}\n")
    variables = {"TESTS": test, "RDKAFKA_TEST_CONF": str(configuration), "LD_LIBRARY_PATH": f"{home}/src:{home}/src-cpp"}
    # The equivalent option -V makes the runner abort when it exits.
    variables["TEST_KAFKA_VERSION"] = "4.4.0"
    # -L omits the tests that use the mock broker.
    output, log = execute(queue, [str(home / "tests/test-runner"), "-L"], variables, r"### Test .*\n.*")
    check(re.search(rf"= Test {test}\w+ PASSED =", output), f"the test was skipped; see {log}")
