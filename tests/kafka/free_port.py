"""Prints the first port of an unused port range for a cluster."""

import random
import socket


def is_free(port: int) -> bool:
    with socket.socket() as one:
        return one.connect_ex(("127.0.0.1", port)) != 0


print(next(base for base in random.sample(range(15000, 30000, 50), 200) if all(is_free(base + at) for at in range(32))))
