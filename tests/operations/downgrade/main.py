"""An upgrade and a downgrade, broker by broker. Usage: main.py OLD_BINARY NEW_BINARY"""

import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.common.brokers import Cluster
from tests.common.processes import check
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


def replace(cluster: Cluster, broker: int, binary: Path, *, crashes: bool = False) -> None:
    cluster.command("broker", "can-stop", broker, "--wait")
    if crashes:
        cluster.kill(broker)
    else:
        cluster.stop(broker)
    cluster.binary = binary
    cluster.start()


def main(old: Path, new: Path, work: Path) -> None:
    features = features_of(old)
    with closing(Cluster(work, 3, old, settings_for(features, work), {})) as cluster:
        cluster.start()
        level = cluster.query("cluster", "level")["feature_level"]
        set_up(cluster, features)
        with load(cluster) as acknowledged:
            use_features(cluster, features, "before")
            for broker in cluster.brokers:
                replace(cluster, broker, new)
            await_versions(cluster, new, new, new)
            use_features(cluster, features, "upgraded")
            check(cluster.query("cluster", "level")["feature_level"] == level, "the upgrade raised the feature level")
            # A crash is a likely reason for a downgrade.
            replace(cluster, 3, old, crashes=True)
            # The earlier CLI cannot prepare an ACL on the upgraded brokers.
            cluster.binary = new
            use_features(cluster, features, "mixed")
            for broker in (2, 1):
                replace(cluster, broker, old)
            await_versions(cluster, old, old, old)
            use_features(cluster, features, "downgraded")
        check_load(cluster, acknowledged)
        check_features(cluster, features, ["before", "upgraded", "mixed", "downgraded"])
        for broker in cluster.brokers:
            cluster.stop(broker)
            cluster.command("verify", "log", cluster.data_dir(broker))
            cluster.start()
        print(f"ok: the earlier release has all {len(acknowledged)} records once and in order, and verifies every directory")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]), Path(sys.argv[2]), Path(directory))
