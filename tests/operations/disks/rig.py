"""Disks whose power can be cut, and brokers on them, in a private mount and network namespace."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

from tests.common.report import describe

TL = os.environ["TIMBERLINE"]
HERE = os.path.dirname(os.path.abspath(__file__))
# name: (mkfs command, mount options)
FILE_SYSTEMS = {
    "ext4": ("mkfs.ext4 -qF -b 4096 -E nodiscard,assume_storage_prezeroed=1", "errors=remount-ro"),
    "ext4-writeback": ("mkfs.ext4 -qF -b 4096 -E nodiscard,assume_storage_prezeroed=1", "data=writeback,noauto_da_alloc"),
    "ext4-journal": ("mkfs.ext4 -qF -b 4096 -E nodiscard,assume_storage_prezeroed=1", "data=journal"),
    "xfs": ("mkfs.xfs -qfK", "nouuid"),
    "btrfs": ("mkfs.btrfs -qfK", "nodiscard"),
}


def isolate():
    """Runs this program again in namespaces of its own, which take all mounts with them when it ends."""
    if not os.environ.get("RIG_ISOLATED"):
        os.environ["RIG_ISOLATED"] = "1"
        os.execvp("unshare", ["unshare", "--mount", "--net", sys.executable, "-uB", *sys.argv])
    sh("ip link set lo up")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))


def sh(command):
    done = subprocess.run(command.split(), capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{command}: {done.stderr.strip()}")
    return done.stdout.strip()


def until(condition, seconds, pause=0.05):
    deadline = time.time() + seconds
    while not (result := condition()) and time.time() < deadline:
        time.sleep(pause)
    return result


class Rig:
    def __init__(self, brokers, fs="ext4", sector=512, settings=(), extra_disks=0):
        self.dir = tempfile.mkdtemp(prefix="power-")
        self.ids, self.fs, self.sector, self.settings = list(range(1, brokers + 1)), fs, sector, list(settings)
        self.processes, self.mounted, self.environment = {}, set(), {name: value for name, value in os.environ.items() if not name.startswith("TIMBERLINE")}
        self.kafka = ",".join(self.address(i, 4) for i in self.ids)
        program = f"{self.dir}/disk"
        sh(f"gcc -std=gnu23 -O2 -pthread -o {program} {HERE}/disk.c")
        os.mkdir(f"{self.dir}/disks")
        self.server = subprocess.Popen([program, f"{self.dir}/disks"])
        if not until(lambda: os.path.exists(f"{self.dir}/disks/ctl"), 10):
            raise RuntimeError("FUSE is not available")
        for i in range(1, brokers + extra_disks + 1):
            os.mkdir(self.path(i))
            self.mount(i, new=True)

    def __enter__(self):
        return self

    def print_report(self):
        for log in sorted(Path(self.dir).glob("b*.log")):
            print(describe(TL, log), file=sys.stderr)

    def __exit__(self, failure, *_):
        self.thaw()
        if failure:
            self.print_report()
        self.ctl("cut 12345678")
        self.power_off(sorted(self.mounted))
        self.server.kill()
        self.server.wait()
        sh(f"umount -l {self.dir}/disks")
        if os.environ.get("LOGS"):
            shutil.copytree(self.dir, f"{os.environ['LOGS']}/{os.path.basename(self.dir)}")
        shutil.rmtree(self.dir)

    def thaw(self):
        self.ctl("heal 12345678")
        for i in self.mounted:
            subprocess.run(["fsfreeze", "--unfreeze", self.path(i)], capture_output=True, check=False)

    def controller(self):
        return int(re.search(r'"controller\w*": *(\d+)', self.cli("cluster", "info", "-o", "json").stdout)[1])

    def path(self, i):
        return f"{self.dir}/m{i}"

    def address(self, i, kind):
        return f"127.0.0.1:{19000 + 10 * i + kind}"

    def ctl(self, command):
        fd = os.open(f"{self.dir}/disks/ctl", os.O_RDWR)
        try:
            os.write(fd, command.encode())
            return [int(n) for n in os.pread(fd, 128, 0).split()]
        finally:
            os.close(fd)

    def mount(self, i, new=False):
        mkfs, options = FILE_SYSTEMS[self.fs]
        device = sh(f"losetup --find --show --sector-size {self.sector} {self.dir}/disks/{i}")
        try:
            if new:
                sh(f"{mkfs} {device}")
            sh(f"mount -t {self.fs.split('-')[0]} -o {options} {device} {self.path(i)}")
            self.mounted.add(i)
        finally:
            sh(f"losetup --detach {device}")  # Takes effect at the unmount.

    def power_off(self, disks):
        """Ends the brokers on disks that are already cut, and discards the page cache."""
        for i in disks:
            if i in self.processes:
                self.processes[i].kill()
        if disks:
            self.ctl(f"release {digits(disks)}")
        for i in disks:
            if i in self.processes:
                self.processes.pop(i).wait()
        for i in disks:
            if i in self.mounted:
                if not until(lambda i=i: subprocess.run(["umount", self.path(i)], capture_output=True, check=False).returncode == 0, 20):
                    raise RuntimeError(f"disk {i} stays busy")
                self.mounted.remove(i)
            if not until(lambda i=i: not sh(f"losetup --associated {self.dir}/disks/{i}"), 20):
                raise RuntimeError(f"disk {i} stays attached")

    def power_on(self, i, percent=0, unit=None):
        """Returns how many bytes of the disk's cache were kept and lost."""
        result = self.ctl(f"boot {i} {percent} {unit or self.sector}")
        self.mount(i)
        return result

    def start(self, i):
        command = [TL, "server", "--broker-id", str(i), "--data-dir", f"{self.path(i)}/data", "--grpc-listen", self.address(i, 1),
                   "--http-listen", self.address(i, 3), "--kafka-listen", self.address(i, 4)]
        if len(self.ids) > 1:
            command += ["--rack", f"r{i}", "--peer-listen", self.address(i, 2), "--seeds", ",".join(self.address(j, 2) for j in self.ids)]
        for setting in self.settings:
            command += ["--set", setting]
        with open(f"{self.dir}/b{i}.log", "a") as log:
            self.processes[i] = subprocess.Popen(command, stdout=log, stderr=log, env=self.environment)

    def stop(self, i, how=signal.SIGKILL):
        self.processes[i].send_signal(how)
        return self.processes.pop(i).wait()

    def http(self, i, path="readyz"):
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{self.address(i, 3)}/{path}", timeout=2) as reply:
                return reply.status, reply.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    def ready(self, seconds=60):
        return until(lambda: all(self.http(i)[0] == 200 for i in self.ids), seconds, 0.1)

    def up(self):
        for i in self.ids:
            self.start(i)
        if not self.ready():
            raise RuntimeError("the brokers do not start: " + self.log(1)[-500:])

    def cli(self, *args, check=False):
        bootstrap = ",".join(self.address(i, 1) for i in self.ids)
        return subprocess.run([TL, *args], capture_output=True, text=True, env={**self.environment, "TIMBERLINE_BOOTSTRAP": bootstrap}, check=check)

    def log(self, i):
        with open(f"{self.dir}/b{i}.log", errors="replace") as log:
            return log.read()


def digits(disks):
    return "".join(map(str, disks))
