"""Prints the recent log and the health report of each broker whose log is below a directory. Call it before the brokers are stopped.

    python3 tests/common/report.py BINARY DIRECTORY_OR_LOG
"""

import os
import re
import subprocess
import sys
from pathlib import Path

RECENT_LINES = 40
HEALTH_TIMEOUT_S = 10
LOG_LINE = re.compile(r"Z +(?:INFO|WARN|ERROR) timberline(?:_base|_service|_broker|::server)")
ADDRESS = re.compile(r"^  gRPC .*\(advertised as (\S+)\)", re.MULTILINE)


def health(binary: Path | str, address: str) -> str:
    command = [str(binary), "cluster", "health", "--bootstrap", address, "--request-timeout", "3s"]
    try:
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=HEALTH_TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired:
        return f"unknown: no response within {HEALTH_TIMEOUT_S} s"
    return result.stdout + result.stderr


def describe(binary: Path | str, log: Path) -> str:
    text = log.read_text(errors="replace")
    addresses = ADDRESS.findall(text)
    state = health(binary, addresses[-1]) if addresses else "unknown: the broker has not started"
    return "\n".join([f"── {log}", *text.splitlines()[-RECENT_LINES:], "── health", state, ""])


def print_report(binary: Path | str, directory: Path | str) -> None:
    if Path(directory).is_file():
        print(describe(binary, Path(directory)), file=sys.stderr)
    for parent, _, names in sorted(os.walk(directory)):
        for log in sorted(Path(parent, name) for name in names if name == "log" or name.endswith(".log")):
            with log.open(errors="replace") as file:
                if LOG_LINE.search(file.read(1 << 16)):
                    print(describe(binary, log), file=sys.stderr)


if __name__ == "__main__":
    print_report(*sys.argv[1:])
