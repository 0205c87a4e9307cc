"""Moves a partition at its retention limit while more than 16 GiB expire. Sizes are not scaled."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.common.processes import check, wait_for
from tests.operations.scale.cluster import BULK_VALUE, GIB, MIB, started

RETAINED_BYTES, WRITE_RATE = 8 * GIB, 55 * MIB


def steady_records(stop: threading.Event) -> Iterator[tuple[int, None, bytes]]:
    due = time.monotonic()
    while not stop.wait(max(due - time.monotonic(), 0)):
        yield from [(0, None, BULK_VALUE)] * 16
        due = max(due + 16 * len(BULK_VALUE) / WRITE_RATE, time.monotonic() - 1)


def main() -> None:
    # Records expire faster than this rate.
    with started(3, {"cluster.transfer_rate": "32MiB"}) as cluster, ThreadPoolExecutor() as pool:
        cluster.create_topic("t", 1, {"retention.bytes": RETAINED_BYTES}, 1)
        cluster.place("t", 1)
        cluster.fill("t", RETAINED_BYTES)
        stop, began, sizes = threading.Event(), time.monotonic(), []

        def has_moved() -> bool:
            sizes.append(cluster.local_bytes(1, "t"))
            messages = [operation["message"] for operation in cluster.operations()]
            print(f"{time.monotonic() - began:4.0f} s: the sender has {sizes[-1] / GIB:.1f} GiB; {messages}")
            return not messages

        writer = pool.submit(cluster.write, "t", steady_records(stop))
        try:
            cluster.command("partition", "move", "t", 0, "--to", 2)
            wait_for("the move", has_moved, 1800, 15)
        finally:
            stop.set()
        writer.result()
        (partition,) = cluster.partitions("t")
        expired = partition["log_start_offset"] * len(BULK_VALUE)
        print(f"{expired / GIB:.1f} GiB expired; the sender had at most {max(sizes) / GIB:.1f} GiB")
        check(partition["leader"] == 2 and expired > 16 * GIB, f"unexpected result: {partition}")
        check("transfer failed" not in cluster.log(2).read_text(), "the transfer started over")
        cluster.kill(2)
        print(cluster.command("verify", "log", cluster.data_dir(2), timeout_s=600))


if __name__ == "__main__":
    main()
