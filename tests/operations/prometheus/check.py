"""Questions to a Prometheus over its HTTP API, asked again until the answer is right or patience ends."""

import argparse
import json
import pathlib
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request

PATIENCE_S = 60
# Only a primary with a standby, and that standby, have these.
OF_PAIRS = {"timberline_cluster_read_only", "timberline_standby_loss_seconds"}


class Prometheus:
    def __init__(self, address):
        self.address = address

    def get(self, path, **arguments):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(arguments)}"
        with urllib.request.urlopen(url, timeout=10) as answer:
            return json.load(answer)["data"]

    def values(self, query):
        result = self.get("query", query=query)["result"]
        return [float(one["value"][1]) for one in result]

    def until(self, what, look):
        """Looks until there is an answer that counts; says what it was last otherwise."""
        deadline = time.monotonic() + PATIENCE_S
        last = None
        while time.monotonic() < deadline:
            try:
                good, last = look()
                if good:
                    print(f"ok: {what}: {last}")
                    return last
            except (urllib.error.URLError, OSError, KeyError) as error:
                last = error
            time.sleep(0.25)
        sys.exit(f"FAILED: {what}: {last}")


def ready(prometheus):
    def look():
        up = prometheus.values("up")
        return len(up) == 9 and all(up), f"{sum(up):.0f} of 9 targets"

    prometheus.until("all pages of all brokers are scraped", look)


def value(prometheus, query, relation, wanted):
    def look():
        values = prometheus.values(query)
        good = len(values) == 1 and (
            values[0] == wanted if relation == "is" else values[0] > wanted
        )
        return good, values

    prometheus.until(f"{query} {relation} {wanted:g}", look)


def moves(prometheus, query, command):
    """Some time after the command the value is above what it was before."""
    before = None

    def known():
        nonlocal before
        values = prometheus.values(query)
        before = values[0] if values else None
        return before is not None, before

    prometheus.until(f"{query} before", known)
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    value(prometheus, query, "above", before)


def rows(path):
    """Name, type and labels of each row of the page of metrics."""
    for line in pathlib.Path(path).read_text().splitlines():
        cells = [cell.strip() for cell in line.split("|")]
        if len(cells) == 8 and cells[1].startswith("`"):
            labels = {one.strip("` ") for one in cells[3].split(",")} - {""}
            yield cells[1].strip("`"), cells[2], labels


def catalogue(prometheus, path):
    wanted = [row for row in rows(path) if row[0] not in OF_PAIRS]
    if len(wanted) < 60:
        sys.exit(f"FAILED: {path} has {len(wanted)} metrics")

    def look():
        missing = []
        for name, kind, labels in wanted:
            name += "_count" if kind == "histogram" else ""
            result = prometheus.get("query", query=name)["result"]
            has = [set(one["metric"]) - {"__name__", "instance", "job"} for one in result]
            if not has or any(one != labels for one in has):
                missing.append(name)
        return not missing, missing or f"{len(wanted)} metrics with their labels"

    prometheus.until(f"what {path} lists", look)
    ours = {name for name, _, _ in wanted}
    histograms = {name for name, kind, _ in wanted if kind == "histogram"}
    ours |= {name + end for name in histograms for end in ("_bucket", "_sum", "_count")}
    there = set(prometheus.get("label/__name__/values"))
    strangers = {one for one in there - ours if not one.startswith("scrape_") and one != "up"}
    if strangers:
        sys.exit(f"FAILED: not in {path}: {sorted(strangers)}")
    print(f"ok: nothing but what {path} lists")


def bounded(prometheus, most):
    """No page of a broker for every scrape has more series than this, however many partitions there are."""

    def look():
        samples = prometheus.values('scrape_samples_scraped{job="page_metrics"}')
        return len(samples) == 3 and max(samples) <= most, samples

    prometheus.until(f"at most {most} series on /metrics", look)
    result = prometheus.get("query", query='count by (__name__)({job="page_metrics",partition!=""})')
    if result["result"]:
        sys.exit(f"FAILED: /metrics has series by partition: {result['result']}")
    print("ok: nothing by partition on /metrics")


def leader():
    """Who leads the first partition of what `partition list -o json` prints."""
    print(json.load(sys.stdin)[0]["leader"])


def main():
    if sys.argv[1] == "leader":
        return leader()
    parser = argparse.ArgumentParser()
    command = sys.argv[sys.argv.index("--") + 1 :] if "--" in sys.argv else []
    mine = sys.argv[1 : sys.argv.index("--")] if command else sys.argv[1:]
    if command and "--prometheus" in command:
        at = command.index("--prometheus")
        mine += command[at : at + 2]
        command = command[:at] + command[at + 2 :]
    parser.add_argument("what")
    parser.add_argument("arguments", nargs="*")
    parser.add_argument("--prometheus", required=True)
    args = parser.parse_args(mine)
    prometheus = Prometheus(args.prometheus)
    match args.what, args.arguments:
        case "ready", []:
            ready(prometheus)
        case "value", [query, ("is" | "above") as relation, wanted]:
            value(prometheus, query, relation, float(wanted))
        case "moves", [query]:
            moves(prometheus, query, command)
        case "catalogue", [path]:
            catalogue(prometheus, path)
        case "bounded", [most]:
            bounded(prometheus, int(most))
        case other:
            sys.exit(f"no such question: {other}")


if __name__ == "__main__":
    main()
