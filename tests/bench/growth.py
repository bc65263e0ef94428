"""Plots the costs of a large node against its size, for src/docs/reference/benchmarks.md.

Usage: growth.py FILE

Copies the output of the scenarios many-items and many-bytes from standard input to standard output, and draws FILE.
"""

import sys
from collections import defaultdict

from matplotlib.figure import Figure

COSTS = {"insert_us": "insert", "get_us": "uncached get", "range_us": "uncached range of 10"}

runs = defaultdict(dict)
for line in sys.stdin:
    print(line, end="", flush=True)
    if line.startswith("value_bytes="):
        point = {name: float(value) for name, value in (field.split("=") for field in line.split())}
        # The small node repeats the first size.
        runs[point["value_bytes"]].setdefault(point["items"], point)
if not runs:
    sys.exit("the input has no measurements")

figure = Figure(figsize=(9, 3.4), layout="constrained")
for axes, (value_bytes, points) in zip(figure.subplots(1, len(runs), squeeze=False)[0], runs.items()):
    sizes = [point["stored_bytes"] / 1e9 for point in points.values()]
    for name, label in COSTS.items():
        axes.plot(sizes, [point[name] for point in points.values()], "o-", label=label)
    axes.set_title(f"Up to {max(points) / 1e6:g} million items of {value_bytes:,.0f} bytes")
    axes.set(xlabel="GB on disk", ylabel="server CPU, us", xlim=(0, None), ylim=(0, None))
    axes.grid(alpha=0.3)
    axes.legend()
figure.savefig(sys.argv[1])
