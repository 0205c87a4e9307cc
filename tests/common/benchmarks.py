"""Sampling and result tables for benchmarks."""

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple


class Row(NamedTuple):
    measure: str
    result: str
    target: str
    is_met: bool


def alternate[T](rounds: int, samplers: Mapping[str, Callable[[], T]]) -> list[list[T]]:
    """Discards one sample of each sampler, then samples in the order a b b a, `rounds` times."""
    for sampler in samplers.values():
        sampler()
    samples: dict[str, list[T]] = {name: [] for name in samplers}
    for name in [*samplers, *reversed(list(samplers))] * rounds:
        samples[name].append(samplers[name]())
    for name, values in samples.items():
        print(f"  {name}: {values}", file=sys.stderr)
    return list(samples.values())


def print_table(rows: Iterable[Row]) -> None:
    """If a measurement fails, prints the rows before it."""
    lines = ["| Measure | Result | Target | Met |", "|---|---|---|---|"]
    try:
        for row in rows:
            lines.append(f"| {row.measure} | {row.result} | {row.target} | {'yes' if row.is_met else 'no'} |")
    finally:
        print("\n".join(lines))
