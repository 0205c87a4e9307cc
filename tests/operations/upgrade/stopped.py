"""A release before 0.1.5 is refused as a peer, and is upgraded while all brokers are stopped. Usage: stopped.py OLD_BINARY NEW_BINARY"""

import shutil
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.common.brokers import Cluster
from tests.common.processes import TIMEOUT_S, check, wait_for
from tests.operations.upgrade.data import (
    await_versions,
    check_features,
    check_load,
    features_of,
    load,
    set_up,
    settings_for,
    use_features,
)

ADVICE = "upgrade every broker to 0.1.5 first, or stop all brokers"
NEWCOMER = 4


def launch(cluster: Cluster, broker: int, binary: Path) -> None:
    """Starts one broker with an empty log. The commands keep their binary."""
    cluster.log(broker).unlink(missing_ok=True)
    usual, cluster.binary = cluster.binary, binary
    cluster.launch(broker)
    cluster.binary = usual


def await_advice(cluster: Cluster, *brokers: int) -> None:
    for broker in brokers:
        wait_for(f"the refusal in the log of broker {broker}", lambda broker=broker: ADVICE in cluster.log(broker).read_text())


def check_no_bootstrap(old: Path, new: Path, work: Path) -> None:
    with closing(Cluster(work, 2, new, settings_for(set(), work), {})) as cluster:
        launch(cluster, 1, old)
        launch(cluster, 2, new)
        await_advice(cluster, 1, 2)
        cluster.kill(1)
        cluster.start()
    print("ok: seeds of both releases bootstrap no cluster together")


def check_refusals(cluster: Cluster, other: Path) -> None:
    """Brokers 1 and 2 run. Broker 3 returns with the other release, and a new broker of that release tries to join."""
    for broker in (3, NEWCOMER):
        launch(cluster, broker, other)
    await_advice(cluster, 1, 3, NEWCOMER)

    def live_brokers() -> list[int]:
        return [broker["id"] for broker in cluster.query("cluster", "brokers") if broker["live"]]

    wait_for("a cluster of brokers 1 and 2", lambda: live_brokers() == [1, 2])
    check(len(cluster.query("cluster", "brokers")) == len(cluster.brokers), "the new broker was registered")
    cluster.kill(3, NEWCOMER)
    shutil.rmtree(cluster.data_dir(NEWCOMER))
    cluster.start()


def raise_level(cluster: Cluster, old: Path) -> None:
    """Afterwards the earlier release exits, and the directory stays usable."""
    newest = cluster.query("cluster", "level")["newest"]
    cluster.command("cluster", "level", "--raise", newest, "--yes")
    check(cluster.query("cluster", "level")["feature_level"] == newest, "the feature level was not raised")
    # No write follows, so the refusal cannot depend on one.
    identity = cluster.data_dir(3) / "identity"
    wait_for("a new version of the identity file", lambda: identity.read_bytes()[8] > 1, 30)
    cluster.stop(3)
    launch(cluster, 3, old)
    status = cluster.processes[3].wait(TIMEOUT_S)
    del cluster.processes[3]
    message = cluster.log(3).read_text()[-1500:]
    # 0.1.0 cannot open the directory, and later releases leave the cluster.
    check(status in (1, 5) and ("feature level" in message or "newer" in message), f"the earlier release exited with {status}: {message}")
    cluster.start()


def main(old: Path, new: Path, work: Path) -> None:
    check_no_bootstrap(old, new, work / "seeds")
    features = features_of(old)
    print(f"the earlier release has these optional features: {sorted(features)}")
    with closing(Cluster(work, 3, old, settings_for(features, work), {})) as cluster:
        cluster.start()
        set_up(cluster, features)
        with load(cluster) as acknowledged:
            use_features(cluster, features, "before")
            cluster.stop(3)
            check_refusals(cluster, new)
        print("ok: an upgraded broker stays out of the earlier cluster, and can return to the earlier release")

        level = cluster.query("cluster", "level")["feature_level"]
        # One directory is closed, and the others need recovery.
        cluster.stop(1)
        cluster.kill(2, 3)
        cluster.binary = new
        for broker in (1, 2):
            launch(cluster, broker, new)
        check_refusals(cluster, old)
        print("ok: an earlier broker stays out of the upgraded cluster")

        await_versions(cluster, new, new, new)
        check(cluster.query("cluster", "level")["feature_level"] == level, "the upgrade raised the feature level")
        check_load(cluster, acknowledged)
        check_features(cluster, features, ["before"])
        use_features(cluster, features, "upgraded")
        raise_level(cluster, old)
        use_features(cluster, features, "raised")
        check_load(cluster, acknowledged)
        check_features(cluster, features, ["before", "upgraded", "raised"])
        print(f"ok: all {len(acknowledged)} records are there once and in order, at level {level} and at the newest")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]), Path(sys.argv[2]), Path(directory))
