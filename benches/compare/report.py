"""Formats the results as Markdown tables and as a chart."""

from collections.abc import Iterator
from html import escape
from statistics import geometric_mean, median

# The samples of each measure, workload and system.
Results = dict[str, dict[str, dict[str, list[float]]]]
Sample = dict[str, float]
Samples = Iterator[tuple[str, Sample]]

THROUGHPUT = "Throughput, MB/s"
RATE = "Operations per second"
DURATION = "Duration, ms"
MEDIAN = "Median, ms"
P99 = "p99, ms"
CPU = "Broker CPU per record or operation, µs"
# A workload is judged by the first of these that it has.
FIGURES = (THROUGHPUT, RATE, DURATION, "Acknowledgement, median, ms")
COLORS = {"Timberline": "#1b7f5c", "Kafka, synced": "#6b7280", "Timberline, cached": "#7cc7ab", "Kafka, not synced": "#c3c8d0"}


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2f}"


def cell(samples: list[float]) -> str:
    return f"{number(median(samples))} ({number(min(samples))}–{number(max(samples))})" if samples else ""


def tables(results: Results, systems: list[str]) -> str:
    lines = []
    for measure, workloads in results.items():
        lines += [f"| {measure} | {' | '.join(systems)} |", "|---" * (len(systems) + 1) + "|"]
        lines += [f"| {name} | {' | '.join(cell(row.get(system, [])) for system in systems)} |" for name, row in workloads.items()]
        lines.append("")
    return "\n".join(lines)


def ratio(results: Results, measure: str, row: str, system: str, reference: str) -> float | None:
    """Returns how many times better the system is than the reference, if both were measured."""
    samples = results.get(measure, {}).get(row, {})
    if not all(min(samples.get(name, [0])) > 0 for name in (system, reference)):
        return None
    quotient = geometric_mean(samples[system]) / geometric_mean(samples[reference])
    return quotient if measure in (THROUGHPUT, RATE) else 1 / quotient


def ratios(results: Results, system: str, reference: str) -> str:
    """Returns a table of all workloads that both systems ran, worst first."""
    figures = {row: measure for measure in reversed(FIGURES) for row in results.get(measure, {})}
    rows = {row: [ratio(results, measure, row, system, reference) for measure in (figure, P99, CPU)] for row, figure in figures.items()}
    ranked = sorted((found, row) for row, (found, *_) in rows.items() if found)
    lines = [f"| {row} | {' | '.join(f'{value:.2f}' if value else '' for value in rows[row])} |" for _, row in ranked]
    return "\n".join([f"| {system} against {reference} | Result | p99 | CPU time |", "|---|---|---|---|", *lines, ""]) if lines else ""


def chart(results: Results) -> str:
    """Draws the median throughput as SVG."""
    measured = results.get(THROUGHPUT, {})
    colors = {system: color for system, color in COLORS.items() if any(system in row for row in measured.values())}
    rows = {name: row for name, row in measured.items() if row.keys() >= colors.keys()}
    scale = 500 / max((median(row[system]) for row in rows.values() for system in colors), default=1)
    parts = ['<rect width="100%" height="100%" fill="white"/>', '<text x="12" y="24" font-weight="bold">Throughput, MB/s</text>']
    for index, (system, color) in enumerate(colors.items()):
        x = 170 + 135 * index
        parts.append(f'<rect x="{x}" y="13" width="12" height="12" fill="{color}"/><text x="{x + 18}" y="24">{system}</text>')
    y = 42
    for name, row in rows.items():
        parts.append(f'<text x="160" y="{y + 24}" text-anchor="end">{escape(name)}</text>')
        for system, color in colors.items():
            value = median(row[system])
            parts.append(f'<rect x="170" y="{y}" width="{value * scale:.0f}" height="12" fill="{color}"/>')
            parts.append(f'<text x="{175 + value * scale:.0f}" y="{y + 10}" font-size="11">{number(value)}</text>')
            y += 13
        y += 11
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="720" height="{y}" font-family="sans-serif" font-size="13">'
    return "\n".join([head, *parts, "</svg>\n"])
