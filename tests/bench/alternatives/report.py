"""The output of the comparisons: Markdown tables, and the causes of failures."""

import sys

from clusters import Cluster


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*names: str) -> None:
    print()
    print_row(*names)
    print("|---" + "|---:" * (len(names) - 1) + "|")


def bold_if(is_loss: bool, figure: str) -> str:
    """Marks a figure that Quorate loses."""
    return f"**{figure}**" if is_loss else figure


def report_failures(cluster: Cluster, workload: str, count: int) -> None:
    """Prints the causes of failed requests, before later rounds displace their traces."""
    if count:
        print(f"{count} requests of {workload} failed:\n{cluster.explain_failures()}", file=sys.stderr)
