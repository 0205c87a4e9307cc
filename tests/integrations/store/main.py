"""Runs the selected cases concurrently, each in a directory of its own. Start it with `run`."""

import argparse
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import full
import outages
import permissions
from harness import Case, Skipped

from tests.common.stores import S3

PASSED, FAILED, SKIPPED = 0, 1, 77
# The longest cases start first.
SHORT: dict[str, Callable[[Case], str]] = {
    "full-long-retention": full.long_retention,
    "full-short-retention": full.short_retention,
    "denied-reads": partial(permissions.failing_uploads, operation="get", suffix=""),
    "undeletable-segments": permissions.undeletable_segments,
    "undeletable-topic": permissions.undeletable_topic,
    "undeletable-points": permissions.undeletable_points,
    "restart-in-outage": outages.restart_in_outage,
    "hidden-missing-keys": permissions.hidden_missing_keys,
    "full-probe": full.probe,
    "object-lock": permissions.object_lock,
}
# These run alone, because brokers limit the time of a lookup.
EXCLUSIVE: dict[str, Callable[[Case], str]] = {
    "lookups": partial(outages.lookups_by_time, brokers=1),
    "lookups-three-brokers": partial(outages.lookups_by_time, brokers=3),
}
CASES: dict[str, Callable[[Case], str]] = {
    "hung-mount": outages.hung_mount,
    "denied-segment-reads": partial(permissions.failing_uploads, operation="get", suffix=".seg"),
    "denied-root-writes": partial(permissions.failing_uploads, operation="put", suffix=".root"),
    "denied-point-writes": permissions.failing_points,
    "full-formerly-compacted": full.formerly_compacted,
    "full-no-second-copy": full.no_room_for_a_second_copy,
    "full-held-point": full.held_point_before_level_9,
    "restart-in-hang": outages.restart_in_hang,
    "late-packs": outages.late_packs,
    **SHORT,
    **EXCLUSIVE,
}
GROUPS = {"short": SHORT, "all": CASES}


def run_case(minio: S3, interrupted: threading.Event, name: str) -> int:
    """If the case fails, its logs are kept and its data is deleted."""
    directory, start = Path(tempfile.mkdtemp(prefix=f"store-{name}-")), time.monotonic()
    try:
        with Case(directory, minio, name, interrupted) as case:
            summary = CASES[name](case)
            case.check_diagnostics()
    except Skipped as reason:
        shutil.rmtree(directory)
        sys.stderr.write(f"SKIPPED: {name}: {reason}\n")
        return SKIPPED
    except Exception:  # noqa: BLE001 (the remaining cases still run)
        sys.stderr.write(f"{traceback.format_exc()}FAILED: {name}; logs: {directory}\n")
        for data in directory.glob("*/*/"):
            shutil.rmtree(data)
        return FAILED
    shutil.rmtree(directory)
    sys.stdout.write(f"ok: {name}: {summary} ({time.monotonic() - start:.0f} s)\n")
    return PASSED


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/integrations/store/run")
    parser.add_argument("cases", nargs="*", metavar="CASE", default=["short"], help=", ".join([*GROUPS, *CASES]))
    parser.add_argument("--jobs", type=int, default=6, metavar="N", help="the number of concurrent cases (default: 6)")
    options = parser.parse_args()
    names = list(dict.fromkeys(name for word in options.cases for name in GROUPS.get(word, [word])))
    if unknown := set(names) - set(CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")

    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="store-minio-") as directory:
        minio, interrupted, pool = S3(Path(directory)), threading.Event(), ThreadPoolExecutor(options.jobs)
        try:
            minio.start()
            run = partial(run_case, minio, interrupted)
            results = set(pool.map(run, [name for name in names if name not in EXCLUSIVE]))
            results |= {pool.submit(run, name).result() for name in names if name in EXCLUSIVE}
        finally:
            # The running cases end their own processes.
            interrupted.set()
            pool.shutdown(cancel_futures=True)
            minio.kill()
    return FAILED if FAILED in results else max(results)


if __name__ == "__main__":
    sys.exit(main())
