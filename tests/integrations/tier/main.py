"""Runs the selected tests, each in a directory of its own. Start it with `run`."""

import argparse
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

import azure_blob
import bad_input
import durability
import gcs
import regions
import s3_options
from fixture import Fixture

from tests.common.stores import S3, Hdfs

Test = Callable[[Fixture], str]
SUITES: dict[str, dict[str, Test]] = {"azure": azure_blob.CASES, "gcs": gcs.CASES, "regions": regions.CASES, "s3-options": s3_options.CASES}
SKIPPED = 77


def selected_tests() -> dict[str, Test]:
    parser = argparse.ArgumentParser(prog="tests/integrations/tier/run")
    commands = parser.add_subparsers(dest="test", required=True)
    commands.add_parser("short")
    for name in ("s3", "hdfs"):
        commands.add_parser(name).add_argument("--megabytes", type=int, default=300, help="the amount to produce, at least 60")
    commands.add_parser("upgrade").add_argument("old_binary", type=Path)
    cases = commands.add_parser("bad-input")
    cases.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(bad_input.CASES))
    cases.add_argument("--outage", type=int, default=20, metavar="SECONDS", help="how long the case `outage` keeps the store down")
    for name, suite in SUITES.items():
        commands.add_parser(name).add_argument("cases", nargs="*", metavar="CASE", help=", ".join(suite))
    options = parser.parse_args()

    if suite := SUITES.get(options.test):
        if unknown := set(options.cases) - set(suite):
            parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
        return {name: suite[name] for name in options.cases or suite}
    if options.test == "short":
        return {"short": partial(durability.kills, kind=S3, megabytes=60, schedule=durability.SHORT_SCHEDULE)}
    if options.test == "upgrade":
        return {"upgrade": partial(durability.upgrade, old_binary=options.old_binary.resolve())}
    if options.test == "bad-input":
        if unknown := set(options.cases) - set(bad_input.CASES):
            cases.error(f"unknown cases: {', '.join(sorted(unknown))}")
        tests = bad_input.CASES | {"outage": partial(bad_input.outage, seconds=options.outage)}
        return {name: tests[name] for name in options.cases or tests}
    if options.megabytes < 60:
        parser.error("--megabytes must be at least 60, so that every partition evicts segments")
    kind = S3 if options.test == "s3" else Hdfs
    return {options.test: partial(durability.kills, kind=kind, megabytes=options.megabytes, schedule=durability.FULL_SCHEDULE)}


def passes(name: str, test: Test) -> bool:
    """Runs a test. If it fails, its logs are kept and its data is deleted."""
    directory, start = Path(tempfile.mkdtemp(prefix=f"tier-{name}-")), time.monotonic()
    try:
        with Fixture(directory) as fixture:
            summary = test(fixture)
            fixture.check_diagnostics()
    except Exception:  # noqa: BLE001 (the remaining tests still run)
        print(f"{traceback.format_exc()}FAILED: {name}; logs: {directory}", file=sys.stderr)
        return False
    finally:
        for data in directory.glob("*/*/"):
            shutil.rmtree(data)
    shutil.rmtree(directory)
    print(f"ok: {name}: {summary} ({time.monotonic() - start:.0f} s)")
    return True


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    tests = selected_tests()
    is_incomplete = "virtual-hosted" in tests and not s3_options.has_bucket_host()
    if is_incomplete:
        del tests["virtual-hosted"]
    results = [passes(name, test) for name, test in tests.items()]
    if not all(results):
        sys.exit(1)
    if is_incomplete:
        print(f"SKIPPED: virtual-hosted: /etc/hosts lacks {s3_options.BUCKET_HOST} and cannot be replaced in a namespace", file=sys.stderr)
        sys.exit(SKIPPED)
