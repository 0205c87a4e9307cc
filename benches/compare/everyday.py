"""The survey of everyday workloads. `survey` runs it through Kafka's protocol, and ../src/bin/everyday through gRPC."""

import json
import mmap
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from report import CPU, DURATION, MEDIAN, P99, RATE, Samples
from systems import Cluster
from workloads import TARGET

# The factor of each group's inputs.
SCALES = {"everyday": 1, "everyday-x10": 10}
NATIVE = TARGET / "release/everyday"
MEASURES = {"per_second": RATE, "ms": DURATION, "p50_ms": MEDIAN, "p99_ms": P99, "cpu_us": CPU}
# Each operation of these rows waits for one sync.
SYNCED_ROWS = ("sync-produce-1", "commit-1", "end-to-end")
PAGE_BYTES = 4096


def bare_sync_ms(directory: Path, pause_s: float) -> float:
    """Returns the median time to overwrite and sync one page, as the journal does."""
    count, times = 250, []
    (directory / "ring").write_bytes(bytes(count * PAGE_BYTES))
    file = os.open(directory / "ring", os.O_WRONLY | os.O_DIRECT)
    with mmap.mmap(-1, PAGE_BYTES) as page:
        for number in range(count):
            time.sleep(pause_s)
            began = time.perf_counter()
            os.pwrite(file, page, number * PAGE_BYTES)
            os.fdatasync(file)
            times.append((time.perf_counter() - began) * 1000)
    os.close(file)
    return median(times)


def survey(cluster: Cluster, work: Path, scale: int, rows: str, warm_s: int) -> Samples:
    if not cluster.pids:
        for row in SYNCED_ROWS if scale == 1 else ():
            yield row, {MEDIAN: bare_sync_ms(cluster.directories[0], 0.01 if row == "end-to-end" else 0)}
        return
    command: list[object] = [work / "survey", "--brokers", cluster.address, "--tls-brokers", cluster.tls_address, "--warm", f"{warm_s}s"]
    if cluster.uses_grpc:
        command = [NATIVE, "--brokers", cluster.grpc_address]
    else:
        command += ["--ca", work / "certificates/ca.pem"]
    command += ["--pids", " ".join(map(str, cluster.pids)), "--replicas", len(cluster.pids), "--rows", rows, "--scale", scale]
    with subprocess.Popen([str(word) for word in command], stdout=subprocess.PIPE, text=True) as client:
        assert client.stdout
        for result in map(json.loads, client.stdout):
            row = result["row"] + (f" x{scale}" if scale > 1 else "")
            yield row, {measure: result[key] for key, measure in MEASURES.items() if key in result}
    if client.returncode:
        sys.exit(f"{command[0]} exited with status {client.returncode}")
