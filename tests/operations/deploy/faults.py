"""Causes a real fault for each critical alert, and replays the brokers' metrics for hours: faults.py [CASE…].

Gauges keep their recorded value, and counters their recorded rate. Run this in a private mount namespace.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from tests.common.brokers import HTTP, STABLE_LEADERS, Cluster
from tests.common.processes import ROOT, check, http_get, wait_for

RULES = ROOT / "deploy/prometheus/timberline.rules.yml"
SETTINGS = STABLE_LEADERS | {"storage.journal_bytes": "4MiB", "storage.pool_bytes": "0B", "log.housekeeping_interval": "1s"}
MINUTES = 240
RATE_WINDOW_S = 3


def scrape(cluster, broker):
    return parse(http_get(cluster.port(broker, HTTP), "/metrics"))


def parse(page):
    """Returns each series that a rule uses, with its value and whether it is a gauge."""
    rules = RULES.read_text()
    gauges = set(re.findall(r"^# TYPE (\w+) gauge$", page, re.MULTILINE))
    samples = re.findall(r"^(\w+)(?:\{(.*)\})? ([-+.\de]+)$", page, re.MULTILINE)
    return {(name, labels): (float(value), name in gauges) for name, labels, value in samples if name in rules}


def record(cluster, keeps_targets=True):
    """Returns promtool's input. A stopped broker's target is down, or absent as in Kubernetes."""
    before = {broker: scrape(cluster, broker) for broker in cluster.processes}
    time.sleep(RATE_WINDOW_S)
    series = {}
    for broker in cluster.brokers if keeps_targets else cluster.processes:
        target = f'job="timberline",cluster="test",instance="{broker}"'
        series[f"up{{{target}}}"] = f"{int(broker in before)}x{MINUTES}"
        for (name, labels), (value, is_gauge) in scrape(cluster, broker).items() if broker in before else ():
            per_minute = (value - before[broker].get((name, labels), (value,))[0]) * 60 / RATE_WINDOW_S
            series[f"{name}{{{target},{labels}}}"] = f"{value:f}+{0 if is_gauge else per_minute:f}x{MINUTES}"
    return series


class Case(ExitStack):
    def __init__(self):
        super().__init__()
        self.home = Path(self.enter_context(tempfile.TemporaryDirectory()))

    def cluster(self, size, settings=None, volume_mib=0, name="cluster"):
        cluster = Cluster(self.home / name, size, Path(os.environ["TIMBERLINE"]), SETTINGS | (settings or {}), {})
        for directory in map(cluster.data_dir, cluster.brokers if volume_mib else ()):
            directory.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={volume_mib}M", "none", directory], check=True)
            self.callback(subprocess.run, ["umount", directory], check=True)
        self.enter_context(closing(cluster)).start()
        return cluster

    def tiered(self, name="cluster"):
        (self.home / "store").mkdir(exist_ok=True)
        cluster = self.cluster(1, {"tier.url": self.home / "store", "tier.timeout": "2s", "backup.enable": "false"}, name=name)
        if name == "cluster":
            cluster.create_topic("t", 1, {"remote.storage.enable": "true", "segment.bytes": 1 << 20, "local.retention.bytes": 0})
            produce(cluster, 4)
            cluster.await_uploads("t")
        return cluster

    def expect(self, series, alerts, minutes=(20, 120, MINUTES)):
        """Checks that these alerts fire at these times. Without alerts, checks that no critical one does."""
        selected = "|".join(f"Timberline{alert}" for alert in alerts) or ".*"
        firing = f'ALERTS{{alertstate="firing",severity="critical",alertname=~"{selected}"}}'
        samples = [{"labels": f'{{alertname="Timberline{alert}"}}', "value": 1} for alert in alerts]
        checks = [{"expr": f"max by (alertname) ({firing})", "eval_time": f"{minute}m", "exp_samples": samples} for minute in minutes]
        inputs = [{"series": name, "values": values} for name, values in series.items()]
        test = {"rule_files": [str(RULES)], "evaluation_interval": "2m", "tests": [{"interval": "1m", "input_series": inputs, "promql_expr_test": checks}]}
        (self.home / "test.yml").write_text(json.dumps(test))
        result = subprocess.run(["promtool", "test", "rules", self.home / "test.yml"], capture_output=True, text=True, check=False)
        check(result.returncode == 0, result.stdout + result.stderr)
        return set(alerts)


def produce(cluster, mib):
    cluster.command("bench", "produce", "t", "--records", mib * 64, "--size", "16KiB")


def fill(directory):
    with suppress(OSError), (directory / "other").open("wb", buffering=0) as file:
        while file.write(bytes(1 << 16)):
            pass


def await_metric(cluster, name, is_expected=bool):
    wait_for(name, lambda: is_expected(cluster.total(name)), timeout_s=60, interval_s=1)


def lost_brokers(case):
    cluster = case.cluster(3)
    cluster.create_topic("t", 3, {}, replicas=1)
    cluster.start()
    case.expect(record(cluster), [])
    cluster.kill(3)
    await_metric(cluster, 'timberline_partitions{state="leaderless"}')
    await_metric(cluster, "timberline_cluster_brokers_live", lambda sum_of_two: sum_of_two == 4)
    seen = case.expect(record(cluster), ["BrokerDown", "Leaderless"]) | case.expect(record(cluster, keeps_targets=False), ["BrokerMissing"])
    cluster.kill(2)
    await_metric(cluster, "timberline_active_controller", lambda count: count == 0)
    seen |= case.expect(record(cluster), ["NoController"])
    cluster.kill(1)
    return seen | case.expect(record(cluster, keeps_targets=False), ["NoTargets"])


def full_disk(case):
    cluster = case.cluster(1, {"canary.enabled": "true"}, volume_mib=48)
    cluster.create_topic("t", 1, {})
    free = cluster.total("timberline_disk_free_bytes")
    produce(cluster, 8)
    fill(cluster.data_dir(1))
    # Records stop at the margin, so the free space stays above 0.
    os.truncate(cluster.data_dir(1) / "other", (cluster.data_dir(1) / "other").stat().st_size - (1 << 20))
    await_metric(cluster, "timberline_partitions_rejecting_writes")
    await_metric(cluster, "timberline_canary_unavailable_seconds_total")
    series, left = record(cluster), cluster.total("timberline_disk_free_bytes")
    seen = case.expect(series, ["WritesRejected", "CanaryFails"])
    # The same decline, but over two hours.
    (name,) = (name for name in series if name.startswith("timberline_disk_free_bytes"))
    return seen | case.expect(series | {name: f"{free:f}-{(free - left) / 120:f}x120"}, ["DiskFillsSoon"], minutes=(20, 120))


def follower_without_room(case):
    cluster = case.cluster(3, volume_mib=48)
    cluster.create_topic("t", 1, {})
    cluster.stop(3)
    produce(cluster, 8)
    fill(cluster.data_dir(3))
    cluster.launch(3)
    wait_for("broker 3", lambda: http_get(cluster.port(3, HTTP), "/readyz"))
    cluster.stop(3 - cluster.partitions("t")[0]["leader"])
    await_metric(cluster, 'timberline_partitions{state="under_quorum"}')
    return case.expect(record(cluster), ["UnderQuorum"])


def deleted_journal(case):
    cluster = case.cluster(1)
    (cluster.data_dir(1) / "journal").unlink()
    await_metric(cluster, "timberline_writable", lambda value: value == 0)
    return case.expect(record(cluster), ["NotWritable"])


def unreadable_group_record(case):
    """No client can write such a record. With RECORD_METRICS=FILE, the Rust test an_unreadable_record_disables_its_group records this file."""
    samples = parse(Path(__file__).with_name("groups-damaged.prom").read_text())
    series = {f'{name}{{cluster="test",{labels}}}': f"{value:f}x{MINUTES}" for (name, labels), (value, _) in samples.items()}
    return case.expect(series, ["GroupsDamaged"])


def failing_store(case):
    cluster = case.tiered()
    min((case.home / "store").rglob("*.seg")).unlink()
    cluster.run("verify", "tier", "t")
    await_metric(cluster, "timberline_tier_damaged_partitions")
    seen = case.expect(record(cluster), ["TierDamaged"])
    (case.home / "store").rename(case.home / "unmounted")
    (case.home / "store").touch()
    await_metric(cluster, "timberline_tier_available", lambda value: value == 0)
    return seen | case.expect(record(cluster), ["TierUnavailable"])


def copied_cluster(case):
    cluster = case.tiered()
    cluster.stop(1)
    shutil.copytree(cluster.directory, case.home / "copy")
    cluster.start()
    copy = case.tiered("copy")
    conflicted = wait_for("the conflict", lambda: next((one for one in (cluster, copy) if one.total("timberline_tier_conflict")), None), interval_s=1)
    return case.expect(record(conflicted), ["TierConflict"])


def run(fault):
    with Case() as case:
        seen = fault(case)
    print(f"ok: {fault.__name__}: {', '.join(sorted(seen))}", flush=True)
    return seen


if __name__ == "__main__":
    faults = [copied_cluster, failing_store, lost_brokers, full_disk, follower_without_room, deleted_journal, unreadable_group_record]
    with ThreadPoolExecutor(4) as pool:
        covered = set().union(*pool.map(run, [fault for fault in faults if fault.__name__ in sys.argv[1:] or not sys.argv[1:]]))
    critical = {rule.split()[0] for rule in RULES.read_text().split("- alert: Timberline")[1:] if "severity: critical" in rule}
    check(sys.argv[1:] or covered == critical, f"no fault causes {critical - covered}")
