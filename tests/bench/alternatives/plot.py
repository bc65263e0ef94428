"""Plots the server CPU of the comparison with Cassandra, for src/docs/reference/benchmarks.md.

Usage: plot.py FILE

Copies the output of main.py from standard input to standard output, and draws FILE.
"""

import sys

from matplotlib.figure import Figure

LABELS = {"CQL": "Cassandra", "HTTP": "Quorate, HTTP", "DynamoDB": "Quorate, DynamoDB"}

modes = {}
for line in sys.stdin:
    print(line, end="", flush=True)
    cells = [cell.strip() for cell in line.split("|")[1:]]
    if line.startswith("### "):
        title = line[4:].strip()
    elif len(cells) > 1 and cells[1] in LABELS:
        modes.setdefault(title, {}).setdefault(cells[0], {})[cells[1]] = int(cells[4][:-3].replace(",", ""))
if not modes:
    sys.exit("the input has no measurements")

figure = Figure(figsize=(9, 4.2), layout="constrained")
panels = figure.subplots(1, len(modes), squeeze=False, sharex=True, sharey=True)[0]
for axes, (title, workloads) in zip(panels, modes.items(), strict=True):
    for offset, (api, label) in enumerate(LABELS.items()):
        rows = [-4 * row - offset for row in range(len(workloads))]
        bars = axes.barh(rows, [costs[api] for costs in workloads.values()], height=1, label=label)
        axes.bar_label(bars, padding=2, fontsize=8)
    axes.set_yticks([row + 1 for row in rows], workloads)
    axes.set(title=title, xlabel="server CPU per operation, us (less is better)", xmargin=0.12)
axes.legend()
figure.savefig(sys.argv[1])
