"""Seeded upgrades, drains, cordons and lost volumes under load: soak.py [COUNT [SEED]].

Each iteration begins with one disruption, and adds an upgrade, a rollback or a drain before the cluster has recovered.
"""

import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from tests.operations.pods.load import Load
from tests.operations.pods.release import NAME, Release

WAIT_MAX_S = 10


class Soak:
    def __init__(self, release, seed):
        self.release, self.random, self.days, self.background = release, random.Random(seed), 7, ThreadPoolExecutor()
        self.pending = []

    def upgrade(self, _):
        self.days += 1
        self.release.begin({"config": {"log.retention_time": f"{self.days}d"}})

    def rollback(self, _):
        self.release.run("helm", "rollback", "log")

    def drain(self, node):
        def drain_and_return(seconds):
            self.release.kubectl("drain", node, "--timeout=300s")
            time.sleep(seconds)
            self.release.kubectl("uncordon", node)

        self.pending.append(self.background.submit(drain_and_return, self.random.uniform(1, 20)))

    def cordon(self, node):
        """Leaves a pod pending. The longer times exceed the preStop hook's wait."""
        self.release.kubectl("cordon", node)
        self.release.kubectl("delete", "pod", f"{NAME}-{self.broker_on(node)}")

        def uncordon(seconds):
            time.sleep(seconds)
            self.release.kubectl("uncordon", node)

        self.pending.append(self.background.submit(uncordon, self.random.choice([10, 20, 90])))

    def lose_volume(self, node):
        self.release.lose_volume(self.broker_on(node))

    def broker_on(self, node):
        return next(number for number, name in self.release.nodes().items() if name == node)

    def iterate(self):
        first = self.random.choice([self.upgrade, self.drain, self.cordon, self.lose_volume])
        second = self.random.choice([self.upgrade, self.rollback, self.drain])
        nodes = self.random.sample(["node-1", "node-2", "node-3"], 2)
        first(nodes[0])
        time.sleep(self.random.uniform(0, 15))
        second(nodes[1])
        while self.pending:
            self.pending.pop().result()
        self.release.wait()
        assert len(set(self.release.nodes().values())) == 3, self.release.nodes()
        return f"{first.__name__} and {second.__name__}"


def main(count=20, seed=1):
    with closing(Release()) as release:
        soak = Soak(release, seed)
        try:
            # A rollback needs an earlier revision.
            release.upgrade({})
            release.upgrade({})
            with Load(release) as load:
                for number in range(1, count + 1):
                    began, load.longest_wait_s = time.monotonic(), 0.0
                    events = soak.iterate()
                    assert load.progresses()
                    print(f"{number}: {events}, {time.monotonic() - began:.0f} s; longest wait {load.longest_wait_s:.1f} s", flush=True)
                    assert load.longest_wait_s <= WAIT_MAX_S
        except Exception:
            release.describe()
            raise
    print(f"ok: seed {seed}, {len(load.acknowledged)} records, each stored once at its acknowledged offset")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
