"""ext4 on an emulated cloud volume (volume.c). Needs root, and belongs in a private mount namespace."""

import os
import signal
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from tests.common.processes import wait_for

LATENCY_US = 1000
MKFS_OPTIONS = "-qF -b4096 -m0 -N8192 -Enodiscard,lazy_itable_init=0,lazy_journal_init=0"


class Counters(NamedTuple):
    read: int
    written: int
    operations: int


def run(*command: object) -> str:
    return subprocess.check_output([str(word) for word in command], text=True).strip()


class Volume:
    """Has no limits until `limit` is called. `stack` removes it."""

    def __init__(self, stack: ExitStack, path: Path, gib: int, bytes_per_s: float, iops: float) -> None:
        self.path, fuse = path, path.with_suffix(".fuse")
        path.mkdir()
        fuse.mkdir()
        arguments = [os.environ["VOLUME_PROGRAM"], fuse, gib, bytes_per_s / 2**20, iops, LATENCY_US]
        self.process = stack.enter_context(subprocess.Popen([str(word) for word in arguments]))
        stack.callback(self.process.terminate)
        wait_for("the volume", (fuse / "disk").exists, 10, 0.02)
        self.device = run("losetup", "--find", "--show", "--direct-io=on", fuse / "disk")
        stack.callback(run, "losetup", "--detach", self.device)
        self.block = Path("/sys/block") / Path(self.device).name
        read_ahead = self.block / "queue/read_ahead_kb"
        stack.callback(read_ahead.write_text, read_ahead.read_text())
        read_ahead.write_text("128")
        self.format()
        stack.callback(self.unmount)

    def format(self) -> None:
        run("mkfs.ext4", *MKFS_OPTIONS.split(), self.device)
        run("mount", "-o", "noatime", self.device, self.path)

    def unmount(self) -> None:
        self.process.send_signal(signal.SIGUSR2)
        run("umount", self.path)

    def limit(self) -> None:
        run("sync", "-f", self.path)
        self.process.send_signal(signal.SIGUSR1)

    def counters(self) -> Counters:
        fields = [int(field) for field in (self.block / "stat").read_text().split()]
        # The kernel counts a flush as a write, but it costs nothing here.
        return Counters(fields[2] * 512, fields[6] * 512, fields[0] + fields[4] - fields[15])

    def evict(self, age_s: float) -> None:
        """Drops older segments from the page cache, which could not hold them at full size."""
        for path in self.path.glob("logs/*/*.seg"):
            with suppress(FileNotFoundError), path.open("rb") as file:
                if time.time() - path.stat().st_mtime >= age_s:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
