"""Catch-up, moves, repairs and restarts with small limits: short.py [WORD]"""

import re
import shutil
import signal
import sys
import time
from contextlib import closing

from tests.common.processes import check, wait_for
from tests.operations.scale.cluster import KIB, MIB, Cluster, started
from tests.operations.scale.load import Load

SETTINGS = {"storage.journal_bytes": "8MiB", "log.segment_bytes": "1MiB", "log.housekeeping_interval": "500ms"}


def with_rate(rate: int) -> dict[str, object]:
    return SETTINGS | {"cluster.transfer_rate": rate}


def move(cluster: Cluster, topic: str, number: int, to: str, *flags: str) -> None:
    cluster.command("partition", "move", topic, number, "--to", to, *flags)


def at_retention_limit(cluster: Cluster, size: int, partitions: int = 1) -> None:
    """Creates topic `t` on broker 1. Its first segments have expired, so a new replica needs a snapshot."""
    cluster.create_topic("t", partitions, {"retention.bytes": size}, 1)
    cluster.place("t", 1)
    cluster.fill("t", size + 3 * MIB, partitions)
    wait_for("retention", lambda: all(partition["size_bytes"] < size + 2 * MIB for partition in cluster.partitions("t")))


def tasks(cluster: Cluster) -> list[tuple[str, str]]:
    return [(task["name"], task["state"]) for task in cluster.query("cluster", "health")["tasks"]]


def catch_up_keeps_to_the_rate_and_gains_on_faster_producers() -> None:
    with started(3, with_rate(MIB)) as cluster:
        cluster.create_topic("t", 1, {"segment.bytes": 256 * MIB})
        cluster.stop(3)
        cluster.fill("t", 8 * MIB)
        # The cluster counts as healthy until the leader's next check of its followers.
        wait_for("the follower's lag", lambda: 3 not in cluster.partitions("t")[0]["in_sync"])
        # Only entries that were committed two checks ago are throttled, and nothing reports those checks.
        time.sleep(3)
        with closing(Load(cluster, [("t", 0)], 2 * MIB)) as load:
            began = time.monotonic()
            cluster.start()
            check(time.monotonic() - began > 4, "the catch-up exceeded the rate")
            load.finish()


def a_follower_that_commits_wait_for_is_not_throttled() -> None:
    with started(3, with_rate(64 * KIB)) as cluster:
        sizes = {"entries": 256 * MIB, "segments": MIB}
        for topic, size in sizes.items():
            cluster.create_topic(topic, 1, {"segment.bytes": size})
        cluster.stop(3)
        for topic in sizes:
            cluster.fill(topic, 24 * MIB)
        cluster.launch(3)
        wait_for("the transfer", lambda: cluster.local_bytes(3, "segments") > MIB / 2)
        cluster.kill(3 - cluster.partitions("segments")[0]["leader"])
        for topic in sizes:
            cluster.fill(topic, MIB)


def a_voter_does_not_wait_for_a_silent_sender() -> None:
    with started(3, with_rate(128 * KIB)) as cluster:
        cluster.create_topic("t", 1, {})
        cluster.stop(3)
        cluster.fill("t", 8 * MIB)
        cluster.launch(3)
        wait_for("a long transfer", lambda: cluster.local_bytes(3, "t") > 3 * MIB)
        sender = cluster.partitions("t")[0]["leader"]
        cluster.processes[sender].send_signal(signal.SIGSTOP)
        wait_for("the transfer to end", lambda: "snapshot transfer failed" in cluster.log(3).read_text())
        cluster.kill(sender)
        cluster.fill("t", MIB)
        offers = re.findall(r"a snapshot is offered.* term=(\d+)", cluster.log(3 - sender).read_text())
        check(len(offers) == len(set(offers)), "the new leader had to repeat its offer")


def a_move_resumes_after_its_sender_restarts() -> None:
    with started(3, with_rate(2 * MIB)) as cluster:
        at_retention_limit(cluster, 32 * MIB)
        move(cluster, "t", 0, "2")
        wait_for("most of the data", lambda: cluster.local_bytes(2, "t") > 22 * MIB)
        staged = {path for path in cluster.data_dir(2).glob("logs/*/*.seg") if path.stat().st_size > MIB / 2}
        operations = cluster.operations()
        cluster.kill(1)
        cluster.start()
        wait_for("the move", lambda: not cluster.operations())
        check(sum(path.exists() for path in staged) > len(staged) / 2, "the move started over")
        check("MiB copied, about" in operations[0]["message"], f"no progress in {operations}")


def a_move_ends_although_records_expire_faster_than_the_rate() -> None:
    with started(3, with_rate(MIB)) as cluster:
        at_retention_limit(cluster, 16 * MIB)
        with closing(Load(cluster, [("t", 0)], 1.5 * MIB)):
            move(cluster, "t", 0, "2", "--wait")


def a_slower_replica_is_promoted_under_load() -> None:
    with started(3, SETTINGS) as cluster:
        cluster.create_topic("t", 1, {"segment.bytes": 256 * MIB}, 1)
        cluster.place("t", 1)
        # The new replica acknowledges each batch long after the leader has committed it.
        cluster.settings |= {"storage.sync_interval": "100ms", "storage.direct_sync_bytes": "32KiB"}
        cluster.stop(2)
        cluster.start()
        cluster.create_topic("other", 3, {})
        with closing(Load(cluster, [("t", 0)] * 20 + [("other", number) for number in range(3)], 3 * MIB)) as load:
            wait_for("the load", lambda: len(load.latencies) > 1000)
            move(cluster, "t", 0, "2", "--wait", "--wait-timeout=60s")
            load.finish()


def a_repair_does_not_wait_for_moves() -> None:
    with started(3, with_rate(256 * KIB)) as cluster:
        cluster.create_topic("repaired", 1, {})
        cluster.fill("repaired", MIB / 2)
        at_retention_limit(cluster, 4 * MIB, 8)
        # An offline target keeps the moves from ending.
        cluster.brokers.append(4)
        cluster.start()
        for number in range(8):
            move(cluster, "t", number, "4")
        cluster.kill(3, 4)
        shutil.rmtree(cluster.data_dir(3))
        cluster.launch(3)
        wait_for("the repair", lambda: cluster.local_bytes(3, "repaired") >= MIB / 2, 60)


def restarts_continue_the_scan_and_resize_the_journal() -> None:
    with started(1, SETTINGS | {"storage.checkpoint_bytes": "4MiB"}) as cluster:
        cluster.create_topic("t", 1, {})
        cluster.fill("t", 64 * MIB)
        positions = set()
        for size in (2 * MIB, 4 * MIB):
            cluster.settings["storage.journal_bytes"] = size
            cluster.restart()
            wait_for("the scan", lambda: ("segment-scan", "working") in tasks(cluster))
            check(cluster.io_bytes(1, "rchar") < 32 * MIB, f"the restart read {cluster.io_bytes(1, 'rchar') // MIB} MiB")
            check((cluster.data_dir(1) / "journal").stat().st_size == size, "the journal has kept its size")
            positions.add((cluster.data_dir(1) / "scan").read_bytes())
        check(len(positions) == 2, "the scan started over")


if __name__ == "__main__":
    for test in (
        catch_up_keeps_to_the_rate_and_gains_on_faster_producers,
        a_follower_that_commits_wait_for_is_not_throttled,
        a_voter_does_not_wait_for_a_silent_sender,
        a_move_resumes_after_its_sender_restarts,
        a_move_ends_although_records_expire_faster_than_the_rate,
        a_slower_replica_is_promoted_under_load,
        a_repair_does_not_wait_for_moves,
        restarts_continue_the_scan_and_resize_the_journal,
    ):
        if all(word in test.__name__ for word in sys.argv[1:]):
            test()
            print(f"ok: {test.__name__}")
