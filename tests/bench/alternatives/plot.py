"""Plots the server CPU of the comparison with Cassandra, for src/docs/reference/benchmarks.md.

Usage: plot.py FILE

The input is a JSON object from main.py, with the bars of each panel under its title.
"""

import json
import sys

from matplotlib.figure import Figure
from matplotlib.patches import Patch

LABELS = {"CQL": "Cassandra", "HTTP": "Quorate, HTTP", "DynamoDB": "Quorate, DynamoDB"}
HATCH = "////"

modes = json.load(sys.stdin)
figure = Figure(figsize=(9, 4.2), layout="constrained")
panels = figure.subplots(1, len(modes), squeeze=False, sharex=True, sharey=True)[0]
for axes, (title, results) in zip(panels, modes.items(), strict=True):
    for offset, api in enumerate(LABELS):
        bars = [bar for bar in results if bar["api"] == api]
        rows = [-4 * row - offset for row in range(len(bars))]
        hatches = [HATCH if bar["is_unequal"] else "" for bar in bars]
        drawn = axes.barh(rows, [bar["micros"] for bar in bars], height=1, color=f"C{offset}", hatch=hatches)
        axes.bar_label(drawn, fmt="%.0f", padding=2, fontsize=8)
    axes.set_yticks([row + 1 for row in rows], [bar["workload"] for bar in bars])
    axes.set(title=title, xlabel="server CPU per operation, us (less is better)", xmargin=0.12)
handles = [Patch(facecolor=f"C{offset}", label=label) for offset, label in enumerate(LABELS.values())]
axes.legend(handles=[*handles, Patch(facecolor="white", hatch=HATCH, label="Waits for the fsync anyway")])
figure.savefig(sys.argv[1])
