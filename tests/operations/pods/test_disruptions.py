"""Upgrades, drains and lost volumes leave a majority of the brokers running, and the cluster whole."""

import time

from tests.common.processes import wait_for
from tests.operations.pods.load import Load
from tests.operations.pods.release import NAME

CHANGED = {"log.retention_time": "3d"}


def serving(release):
    """The pods to which the clients' Service leads."""
    (found,) = release.get("endpointslices", "-l", f"kubernetes.io/service-name={NAME}")["items"]
    return {int(endpoint["targetRef"]["name"][-1]) for endpoint in found["endpoints"] if endpoint["conditions"]["ready"]}


def test_a_drained_broker_waits_for_its_node_and_an_upgrade_waits_for_that_broker(release):
    release.upgrade({})
    nodes = release.nodes()
    release.wait_for_log("a node of its own")
    with Load(release) as load:
        release.kubectl("drain", nodes[1], "--timeout=120s")
        release.begin({"config": CHANGED})
        release.wait_for_log(f"1 of 3 pods are up to date; waiting for {NAME}-1, which cannot be scheduled")
        release.stay([2, 3], 10)
        assert not release.evict(2)
        assert release.attempt("kubectl", "rollout", "status", f"deployment/{NAME}-rollout", "--timeout=1s").returncode != 0
        assert serving(release) == {2, 3}
        assert load.progresses()
        release.kubectl("uncordon", nodes[1])
        release.kubectl("rollout", "status", f"deployment/{NAME}-rollout", "--timeout=300s")
        assert release.is_updated()
    assert release.nodes() == nodes


def test_drains_and_upgrades_wait_while_a_broker_is_rebuilt(release):
    slow = {"cluster.transfer_rate": "64KiB"}
    release.upgrade({"config": slow})
    release.timberline("topic", "create", "large", "--partitions", "1")
    release.timberline("bench", "produce", "large", "--records", "40000", "--size", "1KiB")
    release.lose_volume(1)
    wait_for("the broker", lambda: release.attempt("kubectl", "exec", f"{NAME}-1", "--", "/timberline", "probe").returncode == 0, interval_s=1)
    release.begin({"config": slow | CHANGED})
    release.wait_for_log(f"1 of 3 pods are up to date; waiting for {NAME}-1, which is starting, catching up")
    release.stay([2, 3], 15)
    assert release.timberline("probe") == "ok\n"
    assert not release.evict(2)
    assert serving(release) == {2, 3}
    release.timberline("topic", "delete", "large", "--yes", pod=2)
    release.wait()


def test_broken_pods_are_replaced_and_a_stopped_cluster_starts(release):
    # The brokers run, but never find their seeds.
    release.begin({"config": {"cluster.seeds": "127.0.0.1:1,127.0.0.1:2"}, "rollGate": {"wait": "1s"}})
    wait_for("the pods", lambda: [pod["status"]["phase"] for pod in release.pods().values()] == ["Running"] * 3, interval_s=1)
    release.upgrade({})
    with Load(release) as load:
        pods = release.running()
        release.begin({"config": {"log.retention_time": "soon"}})
        release.wait_for_log(f"1 of 3 pods are up to date; waiting for {NAME}-3, which is not running (CrashLoopBackOff)")
        assert load.progresses()
        release.run("helm", "rollback", "log", "--wait")
        assert release.ready() == {1, 2, 3}
        assert [release.running()[number] == pods[number] for number in (1, 2, 3)] == [True, True, False]

        release.kubectl("cordon", "-l", "kubernetes.io/hostname")
        release.kubectl("delete", "pods", "--all", "--now")
        release.kubectl("uncordon", "node-1")
        release.wait_for_log("3 of 3 pods are up to date")
        time.sleep(5)
        assert [node for node in release.nodes().values() if node] == ["node-1"]
        release.kubectl("uncordon", "node-2")
        wait_for("two brokers", lambda: len(release.ready()) == 2, interval_s=1)
        wait_for("writes", load.progresses)


def test_the_first_broker_of_a_grown_release_rejoins_although_the_others_were_down(release):
    release.upgrade({"replicas": 1, "seeds": 1})
    first = release.running()[1]
    release.upgrade({"replicas": 3, "seeds": 1})
    assert release.running()[1] == first
    release.timberline("topic", "create", "orders", "--replication-factor", "3")
    release.timberline("broker", "can-stop", "1", "--wait")
    release.kubectl("scale", "statefulset", NAME, "--replicas=1")
    release.kubectl("delete", "pod", f"{NAME}-2", f"{NAME}-3", "--now", "--ignore-not-found")
    release.lose_volume(1)
    wait_for("the broker", lambda: "all seeds must respond" in release.attempt("kubectl", "logs", f"{NAME}-1").stdout, interval_s=1)
    release.kubectl("scale", "statefulset", NAME, "--replicas=3")
    release.wait()
    assert "orders" in release.timberline("topic", "list")


def test_brokers_share_nodes_if_there_are_too_few(release):
    release.kubectl("cordon", "node-3")
    release.upgrade({"replicas": 4})
    assert sorted(release.nodes().values()) == ["node-1", "node-1", "node-2", "node-2"]
    pods = release.running()
    release.kubectl("rollout", "restart", f"statefulset/{NAME}")
    release.kubectl("exec", f"deployment/{NAME}-rollout", "--", "/timberline", "rollout", "status", "--wait")
    assert release.ready() == {1, 2, 3, 4}
    assert not release.running().items() & pods.items()
    assert sorted(release.nodes().values()) == ["node-1", "node-1", "node-2", "node-2"]
    # A broker that has never started needs no decommissioning.
    release.kubectl("cordon", "-l", "kubernetes.io/hostname")
    release.begin({"replicas": 5})
    wait_for("the fifth pod", lambda: 5 in release.pods())
    release.begin({"replicas": 4})
