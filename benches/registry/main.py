"""The measurements of benches/registry/run."""

import argparse
import json
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from statistics import median

from tests.common.benchmarks import Row, alternate, print_table
from tests.common.brokers import KAFKA
from tests.common.processes import http_get, wait_for
from tests.integrations.registry.servers import (
    APICURIO_PATH,
    TOOLS,
    RegistryCluster,
    apicurio,
    record,
)

FIELDS = {f"{kind}{number}": kind for number in range(20) for kind in ("long", "string")}
SCHEMAS = 50_000


def load(seconds: int, *flags: str) -> Callable[[], int]:
    return lambda: int(subprocess.check_output([TOOLS / "load", f"-for={seconds}s", *flags]))


def ratio(measure: str, ours: list[int], other: list[int], target: float) -> Row:
    factor = median(ours) / median(other)
    return Row(measure, f"{factor:.2f} ({median(ours):,.0f} and {median(other):,.0f} per second)", f">= {target}", factor >= target)


def api(cluster: RegistryCluster, seconds: int) -> Iterator[Row]:
    with apicurio(cluster) as port:
        urls = {"timberline": cluster.urls(), "apicurio": f"http://127.0.0.1:{port}{APICURIO_PATH}"}
        for measure, flag in [("registrations", "-register={}"), ("lookups by ID", "-get={}/schemas/ids/1")]:
            # The JVM needs a longer warm-up.
            load(2 * seconds, flag.format(urls["apicurio"]))()
            ours, other = alternate(1, {name: load(seconds, flag.format(url)) for name, url in urls.items()})
            yield ratio(f"{measure}, against Apicurio", ours, other, 10)


def validation(cluster: RegistryCluster, seconds: int) -> Iterator[Row]:
    levels = ("none", "id", "content")
    for level in levels:
        cluster.register(f"{level}-value", record("Event", **FIELDS))
        cluster.create_topic(level, 12, {"schema.validation.value": level})
    none, by_id, content = alternate(1, {level: load(seconds, "-broker", cluster.addresses(KAFKA), "-topic", level) for level in levels})
    yield ratio("records with ID validation, against none", by_id, none, 0.9)
    yield ratio("records with content validation, against none", content, none, 0.5)


def stored_schema(number: int) -> str:
    key = {"keytype": "SCHEMA", "subject": f"topic-{number // 5}-value", "version": number % 5 + 1, "magic": 1}
    schema = json.dumps(record(f"Event{number}", **dict(list(FIELDS.items())[:30])), separators=(",", ":"))
    return "\t".join(json.dumps(part, separators=(",", ":")) for part in (key, {"id": number + 1, "schema": schema}))


def start(cluster: RegistryCluster, _: int) -> Iterator[Row]:
    cluster.create_topic("_schemas", 1, {"cleanup.policy": "compact"})
    cluster.run("produce", "_schemas", "-K", "\t", stdin="\n".join(map(stored_schema, range(SCHEMAS)))).check_returncode()
    cluster.command("registry", "enable")
    cluster.stop(1)
    began = time.monotonic()
    cluster.launch(1)
    wait_for("the last schema", lambda: http_get(cluster.registry_port(), f"/schemas/ids/{SCHEMAS}"), interval_s=0.01)
    elapsed = time.monotonic() - began
    mebibytes = int(Path(f"/proc/{cluster.processes[1].pid}/status").read_text().split("RssAnon:")[1].split()[0]) // 1024
    yield Row(f"start with {SCHEMAS:,} schemas of 1 KiB", f"{elapsed:.2f} s", "<= 2 s", elapsed <= 2)
    yield Row("memory after that start", f"{mebibytes} MiB", "<= 200 MiB", mebibytes <= 200)


MEASUREMENTS: dict[str, Callable[[RegistryCluster, int], Iterator[Row]]] = {"api": api, "start": start, "validation": validation}


def measure(names: list[str], seconds: int) -> Iterator[Row]:
    for name in names:
        with tempfile.TemporaryDirectory() as directory, closing(RegistryCluster(Path(directory), 1, {})) as cluster:
            cluster.start()
            yield from MEASUREMENTS[name](cluster, seconds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=8, help="duration of each sample")
    parser.add_argument("names", nargs="*", default=list(MEASUREMENTS), help=", ".join(MEASUREMENTS))
    arguments = parser.parse_args()
    print_table(measure(arguments.names, arguments.seconds))
