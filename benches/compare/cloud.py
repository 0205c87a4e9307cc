"""Gives each broker an emulated cloud volume."""

import os
import sys
from contextlib import ExitStack
from math import ceil
from pathlib import Path

from systems import ROOT, output

from tests.common.volumes import Volume

BYTES_PER_S = 125 << 20
IOPS = 3000
# Without a limit, a broker that never syncs would leave its volume idle until the end of a short run.
DIRTY_BYTES = 256 << 20


def isolate() -> None:
    """Restarts this program in a mount namespace of its own."""
    if not all(os.access(device, os.W_OK) for device in ("/dev/fuse", "/dev/loop-control")):
        sys.exit("--volume needs root, FUSE and loop devices")
    if "BENCH_ISOLATED" not in os.environ:
        os.execvpe("unshare", ["unshare", "--mount", sys.executable, *sys.argv], os.environ | {"BENCH_ISOLATED": "1"})


def create_volumes(stack: ExitStack, work: Path, count: int, busy_s: int) -> list[Volume]:
    """Each volume has room for `busy_s` at its full speed."""
    os.environ["VOLUME_PROGRAM"] = str(work / "volume")
    flags = output("pkg-config", "fuse3", "--cflags", "--libs").split()
    output("cc", "-std=gnu23", "-O2", ROOT / "tests/common/volume.c", *flags, "-lm", "-o", work / "volume")
    gib = 2 + ceil(busy_s * BYTES_PER_S / 2**30)
    volumes = [Volume(stack, work / f"volume-{number}", gib, BYTES_PER_S, IOPS) for number in range(count)]
    for volume in volumes:
        # The emulator allocates its memory now, and not during the first measurement.
        volume.unmount()
        output("dd", "if=/dev/zero", f"of={volume.device}", "bs=4M", f"count={gib * 256}", "oflag=direct", "status=none")
        volume.format()
        cache = volume.block / "bdi"
        for name in ("strict_limit", "max_ratio"):
            stack.callback((cache / name).write_text, (cache / name).read_text())
        (cache / "strict_limit").write_text("1")
        (cache / "max_bytes").write_text(str(DIRTY_BYTES))
    return volumes


def reset(volumes: list[Volume]) -> list[Path]:
    """Returns an empty directory on each volume."""
    for volume in volumes:
        volume.unmount()
        volume.format()
        (volume.path / "data").mkdir()
        volume.limit()
    return [volume.path / "data" for volume in volumes]
