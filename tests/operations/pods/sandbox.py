"""Private user, mount, PID, network, cgroup, UTS and IPC namespaces.

Their root is an unprivileged user of the host, so a kubelet cannot change the host's settings, and their network has no route out. All
processes end with the one that has created the sandbox.
"""

import os
import re
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.common.processes import wait_for

# The host's ID of the sandbox's root.
OWNER = 2_100_000_000
# A user ID such as OpenShift assigns.
PLATFORM_ID = 1_000_680_000
ID_MAP = f"0 {OWNER} 65536\n{PLATFORM_ID} {OWNER + 65536} 1\n"

# Process 1. It reads lines from its standard input, and ends when that is closed.
INIT = """
mount -t sysfs none /sys
mount -t tmpfs none /sys/fs/cgroup
for name; do mkdir /sys/fs/cgroup/$name; mount -t cgroup -o $name none /sys/fs/cgroup/$name; done
mount -t tmpfs none /run
mount --bind /dev/null /dev/kmsg
echo started
while read -r; do :; done
"""


def remove_cgroup(path):
    def is_removed():
        for directory, _, _ in os.walk(path, topdown=False):
            with suppress(FileNotFoundError):
                os.rmdir(directory)
        return True

    wait_for(f"the removal of {path}", is_removed, timeout_s=30)


class Sandbox(ExitStack):
    def __init__(self, home, variables):
        super().__init__()
        self.home, self.variables, self.cgroups, self.pid = home, variables, {}, None

    def start(self):
        for name, path in re.findall(r"^\d+:([a-z_,]+):(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE):
            self.cgroups[name] = cgroup = Path(f"/sys/fs/cgroup/{name}{path}") / self.home.name
            cgroup.mkdir()
            self.callback(remove_cgroup, cgroup)
            for file in ("cpuset.cpus", "cpuset.mems") if name == "cpuset" else ():
                (cgroup / file).write_text((cgroup.parent / file).read_text())
            for owned in (cgroup, cgroup / "tasks", cgroup / "cgroup.procs"):
                os.chown(owned, OWNER, OWNER)
        user = ["setpriv", f"--reuid={OWNER}", f"--regid={OWNER}", "--clear-groups", "unshare", "--user", "sh", "-c", 'echo; read _; exec "$@"', "sh"]
        others = ["unshare", "--mount", "--pid", "--net", "--cgroup", "--uts", "--ipc", "--fork", "--kill-child", "--mount-proc"]
        command = self.in_cgroups([*user, *others, "bash", "-ec", INIT, "init", *self.cgroups])
        parent = self.enter_context(subprocess.Popen(command, cwd=self.home, env=self.variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0))
        parent.stdout.readline()
        for kind in ("uid", "gid"):
            Path(f"/proc/{parent.pid}/{kind}_map").write_text(ID_MAP)
        parent.stdin.write(b"\n")
        if not parent.stdout.readline():
            raise OSError("the namespaces cannot be set up")
        self.pid = subprocess.check_output(["pgrep", "-P", str(parent.pid)], text=True).strip()

    def in_cgroups(self, command):
        moves = "".join(f"echo $$ >{path}/cgroup.procs; " for path in self.cgroups.values())
        return ["sh", "-ec", moves + 'exec "$@"', "sh", *map(str, command)]

    def inside(self, command):
        return self.in_cgroups(["nsenter", "--target", self.pid, "--all", f"--wdns={self.home}", *command])

    def run(self, *command, stdin=""):
        options = {"input": stdin, "capture_output": True, "text": True, "timeout": 120}
        result = subprocess.run(self.inside(command), env=self.variables, check=False, **options)
        if result.returncode:
            raise OSError(f"{command[0]}: {result.stderr.strip()}")
        return result.stdout

    def spawn(self, name, *command):
        """Starts a server, which writes to NAME.log."""
        with (self.home / f"{name}.log").open("wb") as log:
            subprocess.Popen(self.inside(command), env=self.variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
