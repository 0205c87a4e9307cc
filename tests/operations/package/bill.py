"""Checks a bill of materials, and that each package in its directory contains it. Usage: bill.py FILE"""

import json
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

NAME = "timberline.cdx.json"

path = Path(sys.argv[1])
content = path.read_bytes()
bill = json.loads(content)
assert bill["bomFormat"] == "CycloneDX"
assert (bill["metadata"]["component"]["name"], bill["metadata"]["component"]["version"]) == ("timberline", "1.0.0")
assert all(component["purl"].startswith("pkg:cargo/") for component in bill["components"])
crates = {component["name"] for component in bill["components"]}
assert crates >= {"timberline-cli", "tokio", "rustls", "raft", "hdfs-native"}, "a linked crate is missing"
assert not crates & {"timberline-tests", "cc", "serde_derive", "windows-sys"}, "a listed crate is not linked"


def package(pattern):
    [file] = path.parent.glob(pattern)
    return file


with tarfile.open(package("*-linux-*.tar.gz")) as archive:
    assert archive.extractfile(f"{path.name.removesuffix('.cdx.json')}/docs/{NAME}").read() == content
with tarfile.open(package("timberline-testing-*.tgz")) as archive:
    assert archive.extractfile(f"package/{NAME}").read() == content
with zipfile.ZipFile(package("*.whl")) as archive:
    assert archive.read(f"timberline_testing-1.0.0.dist-info/sboms/{NAME}") == content
for tool, option, pattern in [("dpkg", "--contents", "*.deb"), ("rpm", "-qpl", "*.rpm")]:
    if shutil.which(tool):
        assert f"/usr/share/doc/timberline/{NAME}" in subprocess.check_output([tool, option, package(pattern)], text=True), pattern
