"""Checks that each operation of each interface has a row. It needs no server, so `make lint` runs it too."""

import sys

from .interfaces import INTERFACES


def check_coverage() -> None:
    problems = []
    for interface in INTERFACES:
        operations = set(interface.operations())
        timed = {row.operation for row in interface.rows}
        file = f"tests/bench/costs/interfaces/{interface.name}.py"
        problems += [f"{name} has no row; add one to {file}" for name in sorted(operations - timed)]
        # This also fails if the list of operations has moved, or is no longer recognized.
        problems += [f"{name} is not an operation; correct its row in {file}" for name in sorted(timed - operations)]
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    check_coverage()
