"""Alerts that are a little wrong: each must make a test fail, or the tests could not.

Every rule is given half and twice its `for`, and a comparison with other numbers. Prints what went unnoticed; exit
status 1 if anything did.
"""

import concurrent.futures
import pathlib
import re
import subprocess
import sys
import tempfile

ROOT = pathlib.Path(__file__).resolve().parents[3]
RULES = ROOT / "deploy/prometheus/timberline.rules.yml"
TESTS = sorted((ROOT / "tests/operations/deploy/alerts").glob("*.test.yml"))
SECONDS = {"s": 1, "m": 60}


def mutants(rule: str):
    """Texts of one alert's rule, each with one thing changed."""
    number, unit = re.search(r"\n        for: (\d+)([sm])\n", rule).groups()
    span = int(number) * SECONDS[unit]
    for other in [span // 2, span * 2] if span else [60]:
        yield f"for: {other}s", re.sub(r"\n        for: \S+\n", f"\n        for: {other}s\n", rule)
    # The comparison that ends the expression, and each one that precedes an `or`.
    comparisons = list(re.finditer(r"(==|>|<=) ([\d.]+)(?=\n +(?:for:|or ))", rule))
    if not comparisons:
        return
    for compared in comparisons:
        sign, bound = compared.groups()
        value = float(bound)
        changed = {
            "==": [f"== {1 - value:g}", f">= {bound}"],
            "<=": ["<= 3e10", "<= -3e10"],
            ">": [f"> {value * 3 if value else 10:g}", f"> {value / 2 if value else -1:g}"],
        }
        for other in changed[sign]:
            yield other, rule[: compared.start()] + other + rule[compared.end() :]
    for label in re.findall(r"\w+=~?\"[^\"]+\"", rule.split("for:")[0]):
        yield f"without {label}", rule.replace(label, 'nothing=""', 1)


def noticed(rules: str, alert: str) -> bool:
    """Whether a test of the file that names the alert fails with these rules. The cases that name it are tried first, one by one."""
    files = [text for text in (one.read_text() for one in TESTS) if alert in text]
    assert files, f"no test names {alert}"
    parts = [re.split(r"^(?=  - name: )", text, flags=re.MULTILINE) for text in files]
    named = [head + case for head, *cases in parts for case in cases if alert in case]
    return any(fails(rules, test) for test in named + files)


def fails(rules: str, test: str) -> bool:
    """Whether a file of tests fails with these rules."""
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        for path, text in ((RULES, rules), (TESTS[0], test)):
            copy = folder / path.relative_to(ROOT)
            copy.parent.mkdir(parents=True)
            copy.write_text(text)
        done = subprocess.run(["promtool", "test", "rules", copy], capture_output=True, text=True)
    assert done.returncode == 0 or "exp:" in done.stderr + done.stdout, done.stderr
    return done.returncode != 0


def main() -> int:
    text = RULES.read_text()
    rules = re.findall(r"      - alert: \w+\n(?:        .*\n)+", text)
    assert len(rules) == text.count("- alert:"), "rules that this does not read"
    wrong = []
    for rule in rules:
        alert = rule.split()[2]
        for what, mutant in mutants(rule):
            assert mutant != rule, (alert, what)
            wrong.append((alert, what, text.replace(rule, mutant)))
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        seen = list(pool.map(lambda one: noticed(one[2], one[0]), wrong))
    for (alert, what, _), was in zip(wrong, seen):
        if not was:
            print(f"FAILED: no test notices {alert} with `{what}`")
    count, missed = len(wrong), seen.count(False)
    print(f"{'ok' if not missed else 'FAILED'}: {count - missed} of {count} wrong rules are noticed")
    return int(missed > 0)


if __name__ == "__main__":
    sys.exit(main())
