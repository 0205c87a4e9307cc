"""Workers of every kind, which record their runs in a history."""

import re
import subprocess
import threading
import time
from pathlib import Path

from tests.common import brokers
from tests.common.processes import Failure, spawn
from tests.kafka.queues.checker.history import History, Run, verdict
from tests.kafka.queues.workers import COMMANDS, Worker

WORKER_KINDS = (*COMMANDS, "work")
POLL_RECORDS = 20
# The command of `queue work`. Its arguments are a file for its runs, and the duration of a job.
SCRIPT = """
job=$(cat) began=$EPOCHREALTIME
sleep "$1"
echo "$QUEUE_PARTITION $QUEUE_OFFSET $job $QUEUE_ATTEMPT $began $EPOCHREALTIME" >>"$0"
[ "${job##*:}" != reject ] || exit 65
[ "$QUEUE_ATTEMPT" -gt "${job##*:}" ]
"""
CONFIRMED = re.compile(r"\S+/(\d+) offset (\d+), attempt (\d+): (?:accepted|rejected|failed \(exit status: 1\))")


class Member(threading.Thread):
    """Keeps one worker process running."""

    def __init__(self, cluster: brokers.Cluster, queue: str, kind: str, history: History, job_s: float) -> None:
        super().__init__(daemon=True)
        self.cluster, self.queue, self.kind, self.history, self.job_s = cluster, queue, kind, history, job_s
        self.log = cluster.directory / f"{queue}-{kind}-{self.name}.log"
        self.stopping = threading.Event()
        self.process: subprocess.Popen[str] | subprocess.Popen[bytes] | None = None
        self.starts = 0
        self.start()

    def run(self) -> None:
        while not self.stopping.is_set():
            self.starts += 1
            try:
                self.run_commands() if self.kind == "work" else self.run_kafka_client()
            except (Failure, OSError, ValueError, TypeError):
                # The process was killed, possibly in the middle of a line.
                self.stopping.wait(0.2)
            finally:
                self.kill()

    def kill(self) -> None:
        if process := self.process:
            process.kill()
            process.wait()

    def stop(self) -> None:
        self.stopping.set()
        self.join(30)
        self.kill()

    def run_kafka_client(self) -> None:
        arguments = [self.cluster.addresses(brokers.KAFKA), self.queue, "jobs", "explicit", str(POLL_RECORDS), "record_limit"]
        worker = Worker(COMMANDS[self.kind] + arguments, self.log)
        self.process = worker.process
        while not self.stopping.is_set():
            if not (deliveries := worker.poll()):
                continue
            began = time.time()
            time.sleep(self.job_s * len(deliveries))
            ended, confirmed = time.time(), None
            try:
                types = [f"{one.partition},{one.offset},{verdict(one.content.value, one.attempt)}" for one in deliveries]
                confirmed = time.time() if worker.request("commit", *types) == "ok" else None
            finally:
                self.history.runs += [Run((one.partition, one.offset), one.content.value, one.attempt, began, ended, confirmed) for one in deliveries]
        worker.close()

    def run_commands(self) -> None:
        runs, log = self.log.with_suffix(f".{self.starts}.runs"), self.log.with_suffix(f".{self.starts}.log")
        command = [self.cluster.binary, "queue", "work", self.queue, "--bootstrap", self.cluster.addresses(brokers.GRPC), "-c", 4]
        runs.touch()
        self.process = process = spawn([*command, "--", "bash", "-c", SCRIPT, runs, self.job_s * 4], log, {"LC_ALL": "C"})
        confirmed: dict[tuple[int, ...], float] = {}
        with log.open() as lines:
            while process.poll() is None:
                if self.stopping.wait(0.05):
                    process.terminate()
                    process.wait()
                for match in filter(None, (CONFIRMED.fullmatch(line.strip()) for line in lines.readlines())):
                    confirmed[tuple(map(int, match.groups()))] = time.time()
        self.history.runs += read_runs(runs, confirmed)


def read_runs(path: Path, confirmed: dict[tuple[int, ...], float]) -> list[Run]:
    runs = []
    for partition, offset, job, attempt, began, ended in map(str.split, path.read_text().splitlines()):
        position = int(partition), int(offset)
        runs.append(Run(position, job, int(attempt), float(began), float(ended), confirmed.get((*position, int(attempt)))))
    return runs
