"""Counts the results of Kafka's tests, and fails unless each failure has a reason: summary.py RESULTS KNOWN_FAILURES"""

import re
import sys
from collections import Counter
from pathlib import Path


def main(results: Path, known: Path) -> int:
    patterns = [line for line in known.read_text().splitlines() if line and not line.startswith("#")]
    counts: Counter[str] = Counter()
    for line in results.read_text().splitlines():
        outcome, test, *_, cause = line.split("\t")
        name = test.rsplit(".", 1)[-1]
        if outcome == "FAIL" and not any(re.fullmatch(f"(?:{pattern})(?: .*)?", f"{name} {cause}") for pattern in patterns):
            print(f"UNEXPLAINED: {line}")
            outcome = "unexplained"
        counts[outcome] += 1
    print(
        f"{counts['pass']} passed, {counts['FAIL']} failed for a known reason, {counts['unexplained']} failed without one, "
        f"{counts['needs']} need Kafka's internals, {counts['skip']} skipped"
    )
    return 1 if counts["unexplained"] or not counts else 0


if __name__ == "__main__":
    sys.exit(main(*map(Path, sys.argv[1:])))
