"""The dashboards: is each file sound, and does every expression of it bring data from a Prometheus?

    panels.py check                       the files alone
    panels.py query URL BEGIN END         asks the Prometheus at URL for everything between two times, seconds since the epoch
    panels.py query URL BEGIN END untiered    the same, except for the panels of tiered storage and backup
    panels.py value URL EXPR              one number, of an expression at this moment; nothing if there is none

Grafana itself is not run: `check` is as strict as its loader is forgiving, and says what Grafana would only draw empty.
"""

import json
import math
import pathlib
import re
import sys
import urllib.error
import urllib.parse
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[3]
FILES = sorted((ROOT / "deploy/grafana/dashboards").glob("*.json"))
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
# Grafana's own variables, as they would be for scrapes every second.
BUILT_IN = {"$__rate_interval": "6s"}
# Under load, with a group that is behind and a leader that was killed, these are more than zero.
MORE_THAN_ZERO = {
    "Brokers up", "Leaders by rack", "Leaders by broker", "Records", "Bytes", "Requests", "Produce", "Commit, p99 by leader",
    "Journal sync, p99", "Elections", "Longest partition outage", "Partitions", "Records retained", "Bytes on all replicas",
    "Records written, by topic", "Records written, by partition", "High watermark", "Leader epoch", "Bytes by broker",
    "Groups", "Members", "Lag, age of oldest uncommitted record", "Lag, records", "Lag by partition, time", "Lag by partition, records",
    "Consumer lag, records", "Elections won", "Leader changes", "Messages between brokers", "Messages dropped", "Sync, p99",
    "Syncs", "Free space", "Log size", "Segments", "Records per batch", "Requests, p99", "Connections", "CPU", "Memory", "File descriptors", "Threads",
    "Uptime", "Version", "Writable", "Connected brokers",
    "Age of the oldest unfinished record", "Unfinished records",
}
# The same for a cluster that uploads segments and serves remote reads.
MORE_THAN_ZERO_TIERED = {
    "Remote store available", "Remote size", "Remote segments", "Read cache size", "Remote throughput", "Remote requests", "Read cache lookups",
    "Age of the newest restore point", "Retained restore points", "Pause for the last attempt",
}


def fail(what):
    sys.exit(f"FAILED: {what}")


def panels(board):
    for one in board["panels"]:
        yield one
        yield from one.get("panels", [])


def sound(path):
    """Everything in one file that a person would have to find out by looking at it."""
    board = json.loads(path.read_text())
    where = path.name

    def must(true, what):
        if not true:
            fail(f"{where}: {what}")

    must(board["uid"] == f"timberline-{path.stem}", "its uid is its name")
    must(board.get("id") is None and board["editable"] is False, "provisioned, without an id of a database")
    source, *variables = board["templating"]["list"]
    must((source["name"], source["type"], source["query"]) == ("datasource", "datasource", "prometheus"), "the variable for the data source")
    names = [one["name"] for one in variables]
    must(len(set(names)) == len(names) and names[0] == "cluster", "variables, the cluster's first")
    for one in variables:
        must(one["datasource"] == SOURCE and one["type"] == "query", f"${one['name']}'s source")
        must(re.fullmatch(r"label_values\(.+, \w+\)", one["query"]["query"]), f"${one['name']}'s query")
    used = set()
    every = list(panels(board))
    numbers = [one["id"] for one in every]
    must(len(set(numbers)) == len(numbers) and all(isinstance(n, int) and n > 0 for n in numbers), "ids of panels are unique")
    taken = set()
    for one in every:
        title = one["title"]
        grid = one["gridPos"]
        must(set(grid) == {"x", "y", "w", "h"} and grid["x"] >= 0 and grid["w"] > 0 and grid["h"] > 0 and grid["x"] + grid["w"] <= 24, f"{title}: its place")
        cells = {(x, y) for x in range(grid["x"], grid["x"] + grid["w"]) for y in range(grid["y"], grid["y"] + grid["h"])}
        must(not cells & taken, f"{title} covers another panel")
        taken |= cells
        if one["type"] == "row":
            must("targets" not in one and one["panels"] == [], f"{title}: a row")
            continue
        must(one["type"] in ("timeseries", "stat"), f"{title}: its type")
        must(one["datasource"] == SOURCE, f"{title}: its source")
        must(one["fieldConfig"]["defaults"]["unit"], f"{title}: its unit")
        must(one["targets"], f"{title} shows nothing")
        letters = [target["refId"] for target in one["targets"]]
        must(len(set(letters)) == len(letters), f"{title}: letters of its expressions")
        for target in one["targets"]:
            expr = target["expr"]
            must(target["datasource"] == SOURCE, f"{title}: the source of {expr}")
            must(target["range"] != target["instant"], f"{title}: a range or an instant")
            must('cluster=~"$cluster"' in expr, f"{title} forgets the cluster: {expr}")
            must(expr.count("(") == expr.count(")") and expr.count("{") == expr.count("}"), f"{title}: brackets of {expr}")
            used |= set(re.findall(r"\$\w+", expr))
    titles = [one["title"] for one in every if one["type"] != "row"]
    must(len(set(titles)) == len(titles), "titles")
    must(used <= {f"${name}" for name in names} | BUILT_IN.keys(), f"variables that are not there: {used}")
    must({f"${name}" for name in names} <= used, "variables that nobody uses")
    for one in board["annotations"]["list"]:
        must(one["datasource"] == SOURCE and one["expr"], "annotations")
    return board


def provisioned():
    """What the provisioning files promise: a data source, and a folder that Compose mounts."""
    source = (ROOT / "deploy/grafana/provisioning/datasources/timberline.yml").read_text()
    provider = (ROOT / "deploy/grafana/provisioning/dashboards/timberline.yml").read_text()
    compose = (ROOT / "deploy/compose/docker-compose.yml").read_text()
    folder = re.search(r"path: ([^\s}]+)", provider).group(1)
    if "type: prometheus\n" not in source or "isDefault" in source:
        fail("the data source must be a Prometheus that does not claim to be the default, because Grafana allows only one")
    if f"../grafana/dashboards:{folder}:ro" not in compose or f"{folder}/overview.json" not in compose:
        fail("Compose mounts the dashboards elsewhere")


def ask(url, path, **arguments):
    request = f"{url}/api/v1/{path}?{urllib.parse.urlencode(arguments)}"
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return json.load(answer)["data"]
    except urllib.error.HTTPError as error:
        fail(f"{arguments}: {error.read().decode()}")


def numbers(series):
    values = (float(value) for one in series for _, value in one.get("values", [one.get("value")]))
    return [value for value in values if not math.isnan(value)]


def query(url, begin, end, tiered):
    empty = []
    count = 0
    positive = MORE_THAN_ZERO | (MORE_THAN_ZERO_TIERED if tiered else set())
    zero = set(positive)
    for path in FILES:
        board = sound(path)
        chosen = {}
        for one in board["templating"]["list"][1:]:
            metric, label = re.fullmatch(r"label_values\((.+), (\w+)\)", one["query"]["query"]).groups()
            for name, value in chosen.items():
                metric = metric.replace(f"${name}", value)
            found = {series.get(label, "") for series in ask(url, "series", **{"match[]": metric, "start": begin, "end": end})}
            if not found - {""}:
                empty.append(f"{path.name}: ${one['name']} offers nothing")
            chosen[one["name"]] = "|".join(re.escape(value).replace("\\", "\\\\") for value in sorted(found))

        def filled(expr):
            for name, value in {**{f"${n}": v for n, v in chosen.items()}, **BUILT_IN}.items():
                expr = expr.replace(name, value)
            assert "$" not in expr, expr
            return expr

        asked = [(one["title"], target["expr"]) for one in panels(board) for target in one.get("targets", [])]
        asked += [(one["name"], one["expr"]) for one in board["annotations"]["list"]]
        for title, expr in asked:
            if not tiered and any(f"timberline_{area}_" in expr for area in ("tier", "backup", "restore")):
                continue
            count += 1
            values = numbers(ask(url, "query_range", query=filled(expr), start=begin, end=end, step=1)["result"])
            if "timberline_standby_" in expr:  # the cluster is no standby
                continue
            if not values:
                empty.append(f"{path.name}: {title}: no data: {filled(expr)}")
            elif max(values) > 0:
                zero.discard(title)
    for group in ask(url, "rules")["groups"]:
        for rule in group["rules"]:
            count += 1
            if rule["health"] != "ok":
                empty.append(f"{rule['name']}: {rule.get('lastError') or rule['health']}")
    if empty or zero:
        fail("\n".join(empty + [f"never more than zero: {title}" for title in sorted(zero)]))
    print(f"ok: {count} expressions of dashboards and alerts, all with data, {len(positive)} titles with more than zero")


def main():
    command, *arguments = sys.argv[1:]
    if command == "check":
        boards = [sound(path) for path in FILES]
        provisioned()
        uids = {board["uid"] for board in boards}
        if len(uids) != len(FILES) or not FILES:
            fail("uids of dashboards")
        print(f"ok: {len(FILES)} dashboards, {sum(len(board['panels']) for board in boards)} panels, rows included")
    elif command == "query":
        query(arguments[0], float(arguments[1]), float(arguments[2]), tiered=arguments[3:] != ["untiered"])
    else:
        values = numbers(ask(arguments[0], "query", query=arguments[1])["result"])
        print(*(f"{one:g}" for one in values[:1]))


main()
