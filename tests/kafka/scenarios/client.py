"""Drives a client program, which reads one step per line and responds with `ok` or `ERROR: text`.

    init ID TIMEOUT_MS             create a producer
    begin, commit, abort
    send TOPIC PARTITIONS VALUE    send to that many partitions, and wait for the acknowledgements
    visit TOPIC [INSTANCE]         a consumer joins the group named after the topic, and is closed
    join TOPIC                     the same, but the consumer stays in the group
    offsets TOPIC                  commit an offset in the transaction, with that consumer's member ID and first generation
"""

import select
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from clusters import TIMEOUT_S


@dataclass
class History:
    """The failed steps of a scenario, and the topic and value of each record whose commit was acknowledged."""

    errors: list[str] = field(default_factory=list)
    committed: list[tuple[str, str]] = field(default_factory=list)


class Client:
    def __init__(self, command: list[str], log: Path) -> None:
        self.log = log.open("a", buffering=1)
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self.log, text=True)
        self.history = History()
        self.uncommitted: list[tuple[str, str]] = []
        self.step = ""

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.log.close()

    def start(self, step: str) -> None:
        self.step = step
        print(step, file=self.process.stdin, flush=True)

    def finish(self) -> bool:
        if not select.select([self.process.stdout], [], [], TIMEOUT_S)[0]:
            raise TimeoutError(f"no response to {self.step}; see {self.log.name}")
        response = self.process.stdout.readline().strip()
        if not response:
            raise EOFError(f"the client exited during {self.step}; see {self.log.name}")
        print(f"step {self.step}: {response}", file=self.log)
        match self.step.split():
            case [action, *_] if response != "ok":
                self.history.errors.append(f"{action} {response.split(':')[0]}")
            case ["begin"]:
                self.uncommitted = []
            case ["send", topic, partitions, value]:
                self.uncommitted += [(topic, value)] * int(partitions)
            case ["commit"]:
                self.history.committed += self.uncommitted
        return response == "ok"

    def run(self, *steps: str) -> bool:
        """Stops at the first step that fails."""
        for step in steps:
            self.start(step)
            if not self.finish():
                return False
        return True

    def prepare(self, *steps: str) -> None:
        """Runs steps that only set a scenario up, so that their failure is never recorded as its outcome."""
        if not self.run(*steps):
            raise RuntimeError(f"setup failed at {self.step}: {self.history.errors[-1]}; see {self.log.name}")
