"""The cluster that takes the points, with its clients and its faults."""

import json
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import clients

from tests.common.brokers import KAFKA, Cluster
from tests.common.processes import spawn, wait_for

FAULTS = ["kill a broker"] * 2 + ["pause a broker", "store outage", "kill a client", "kill all", "wrong store", "lose an object"]
# An object is lost among this many of the newest ones, so that most points stay good.
RECENT_OBJECTS = 20


class Source(Cluster):
    """`rig` has the disks of `tests/operations/disks`, if their power is to be cut."""

    def __init__(self, directory: Path, binary: Path, settings: dict[str, object], rig: Any = None) -> None:
        super().__init__(directory, 3, binary, settings, {})
        self.store, self.rig = Path(str(settings["tier.url"])), rig
        self.store.mkdir()
        self.clients: dict[str, subprocess.Popen[bytes]] = {}
        self.client_arguments: list[str] = []

    def data_dir(self, broker: int) -> Path:
        return Path(self.rig.path(broker), self.directory.name) if self.rig else super().data_dir(broker)

    def wait(self, seconds: float) -> None:
        """Keeps the clients running meanwhile."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for role in clients.ROLES:
                if role not in self.clients or self.clients[role].poll() is not None:
                    command = [sys.executable, "-B", clients.__file__, role, *self.client_arguments]
                    self.clients[role] = spawn(command, self.directory / f"{role}.log", {})
            time.sleep(0.1)

    def stop_clients(self) -> None:
        for client in self.clients.values():
            client.kill()
            client.wait()

    def close(self) -> None:
        self.stop_clients()
        super().close()

    def lose_object(self, rng: random.Random, protected: str) -> None:
        """Spares the evicted records in the directory `protected`, with which the restored ones are compared."""
        objects = []
        for path in self.store.glob("*/[bt]*/**/*.*"):
            if path.suffix in (".seg", ".root", ".pack", ".point") and protected not in str(path):
                try:
                    objects.append((path.stat().st_mtime, path))
                except FileNotFoundError:
                    continue
        rng.choice(sorted(objects)[-RECENT_OBJECTS:])[1].unlink(missing_ok=True)

    def inject(self, fault: str, rng: random.Random, protected: str) -> None:
        broker, pause_s = rng.choice(self.brokers), rng.uniform(0.5, 2.5)
        down = self.brokers if fault in ("kill all", "cut the power of all") else [broker]
        if fault == "kill a client":
            self.clients[rng.choice(["writer", "pipeline"])].kill()
        elif fault == "lose an object":
            self.lose_object(rng, protected)
        elif fault == "store outage":
            away = self.store.rename(self.store.with_suffix(".away"))
            self.wait(pause_s)
            away.rename(self.store)
        elif fault == "pause a broker":
            self.processes[broker].send_signal(signal.SIGSTOP)
            self.wait(pause_s)
            self.processes[broker].send_signal(signal.SIGCONT)
        elif fault == "wrong store":
            self.kill(broker)
            self.settings["tier.url"] = wrong = self.store.with_suffix(".wrong")
            wrong.mkdir(exist_ok=True)
            self.launch(broker)
            self.settings["tier.url"] = self.store
            self.wait(pause_s + 4)
            self.kill(broker)
        elif fault.startswith("cut the power"):
            self.rig.ctl("cut " + "".join(map(str, down)))
            self.rig.processes.update({at: self.processes.pop(at) for at in down})
            self.rig.power_off(down)
            for at in down:
                self.rig.power_on(at, rng.choice([0, 50]))
        else:
            self.kill(*down)
            self.wait(pause_s / len(down))
        for at in self.brokers:
            if at not in self.processes:
                self.launch(at)

    def run_faults(self, generation: int, seconds: float, rng: random.Random, pins: bool) -> tuple[list[tuple[Any, ...]], Counter[str]]:
        """Returns the clients' ledger and the number of each fault."""
        ledger, counts = self.directory / f"ledger-{generation}", Counter[str]()
        self.client_arguments = [self.addresses(KAFKA), str(ledger), str(generation)]
        protected = self.query("topic", "describe", "cold")["topic_id"].replace("-", "")
        kinds = FAULTS + (["cut the power", "cut the power of all"] * 2 if self.rig else [])
        deadline, pending = time.monotonic() + seconds, ["lose an object"]
        self.wait(4)
        while time.monotonic() < deadline:
            pending = pending or rng.sample(kinds, len(kinds))
            counts[pending[-1]] += 1
            self.inject(pending.pop(), rng, protected)
            self.wait(rng.uniform(2, 5))
            if pins:
                self.run("backup", "create", "--pin")
        wait_for("a healthy cluster", self.is_healthy)
        # On a busy host, most attempts fail.
        wait_for("a last point", lambda: self.run("backup", "create", "--pin").returncode == 0)
        self.stop_clients()
        with ledger.open() as lines:
            return [tuple(json.loads(line)) for line in lines if line.endswith("]\n")], counts

    def verified_points(self, since_ms: int) -> list[dict[str, Any]]:
        """Waits until every point from before a time has been checked after it."""

        def listed() -> list[dict[str, Any]] | None:
            points = [point for point in self.query("backup", "list")["points"] if point["time_ms"] < since_ms]
            return points if all(point["damage"] or (point["verified_ms"] or 0) > since_ms for point in points) else None

        return wait_for("the verification of all points", listed, 120, 1)
