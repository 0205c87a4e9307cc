"""Reserves blocks of loopback ports. As a program, prints the first port of a block, and keeps it reserved until the caller exits.

A process reserves a block of TCP ports by binding the UDP port with the block's first number. The Rust tests do the same.
"""

import contextlib
import os
import random
import socket
import time

# Above the ports of drills, and below the ephemeral range.
BLOCKS = range(24000, 32750, 50)


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def reserve() -> tuple[int, socket.socket]:
    """Returns the first of 50 ports, which are reserved until the socket is closed."""
    for base in random.SystemRandom().sample(BLOCKS, len(BLOCKS)):
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        with contextlib.suppress(OSError):
            reservation.bind(("127.0.0.1", base))
            if all(map(is_free, range(base, base + BLOCKS.step))):
                return base, reservation
        reservation.close()
    raise RuntimeError("all test ports are reserved")


def main() -> None:
    caller, (base, reservation) = os.getppid(), reserve()
    print(base, flush=True)
    if os.fork() == 0:
        os.closerange(0, 3)
        with reservation, contextlib.suppress(OSError):
            while True:
                time.sleep(2)
                os.kill(caller, 0)


if __name__ == "__main__":
    main()
