"""The command line of the suite."""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import time
import traceback
from typing import Any

from sites.namespaces import restart_in_namespaces

from . import __doc__ as description
from . import credentials, ratios, report
from .coverage import check_coverage
from .delay import Delay
from .interfaces import INTERFACES
from .measure import Bench
from .rows import Interface, Row
from .stores import start_minio, start_quorate

# The parts that have no rows. Each measures its figures on a cluster of its own.
FIGURES = {"ratios": ratios.measure, "credentials": credentials.measure}


def parse_arguments() -> argparse.Namespace:
    names = [*(interface.name for interface in INTERFACES), *FIGURES]
    parser = argparse.ArgumentParser(prog="costs", description=description)
    parser.add_argument("program", help="the quorate executable")
    parser.add_argument(
        "--interfaces",
        nargs="+",
        choices=names,
        help="`ratios` are those of backups, restores and streams, and `credentials` those of sessions and folders",
    )
    parser.add_argument("--operations", nargs="+", metavar="TEXT", help="run the rows whose names contain a text")
    parser.add_argument("--repetitions", type=int, default=3, help="batches per row, size and store; default: 3")
    parser.add_argument("--delay-ms", type=float, default=10, help="of a round trip between nodes, or 0; default: 10")
    parser.add_argument("--no-rounds", action="store_true", help="do not count rounds, which takes 0.8 s per row")
    parser.add_argument("--no-minio", action="store_true", help="do not compare with MinIO")
    arguments = parser.parse_args()
    program = shutil.which(arguments.program) or parser.error(f"{arguments.program} is not an executable")
    arguments.program = os.path.abspath(program)
    if arguments.repetitions < 1:
        parser.error("--repetitions must be at least 1")
    if not 0 <= arguments.delay_ms <= 1000:
        parser.error("--delay-ms must be from 0 to 1000")
    if not arguments.interfaces:
        arguments.interfaces = [name for name in names if name not in FIGURES or not arguments.operations]
    for part in arguments.operations or []:
        if not any(selected_rows(interface, arguments.interfaces, [part]) for interface in INTERFACES):
            parser.error(f'no row of the selected interfaces has "{part}" in its name')
    return arguments


def selected_rows(interface: Interface[Any], interfaces: list[str], parts: list[str] | None) -> list[Row[Any]]:
    if interface.name not in interfaces:
        return []
    return [row for row in interface.rows if not parts or any(part.lower() in row.name.lower() for part in parts)]


class Run:
    """The results of the selected rows. A failure ends only its row."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.arguments = arguments
        self.delay = Delay(arguments.delay_ms)
        self.results: list[report.Result] = []
        self.failed: list[str] = []

    def measure_interface(self, interface: Interface[Any], rows: list[Row[Any]]) -> None:
        needs_minio = not self.arguments.no_minio and any(row.runs_on_minio for row in rows)
        with contextlib.ExitStack() as stack:
            bench = Bench(
                quorate=stack.enter_context(start_quorate(self.arguments.program)),
                minio=stack.enter_context(start_minio()) if needs_minio else None,
                client_cpu=interface.client_cpu,
                delay=self.delay if self.arguments.delay_ms else None,
                repetitions=self.arguments.repetitions,
                counts_rounds=not self.arguments.no_rounds,
            )
            report.print_header(interface.name, *report.COLUMNS)
            for row in rows:
                try:
                    self.results.append(report.Result(interface.name, row, bench.measure(row)))
                except Exception:
                    traceback.print_exc()
                    self.failed.append(f"{interface.name}: {row.name}")
                    report.print_row(row.name, "**failed**")
                else:
                    report.print_result(self.results[-1])


def main() -> None:
    arguments = parse_arguments()
    check_coverage()
    restart_in_namespaces()
    # An exit, unlike the default action, removes the directories of the clusters.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    started = time.monotonic()
    run = Run(arguments)
    if arguments.delay_ms:
        print(f"With the delay, a round trip between nodes takes {run.delay.rtt_seconds * 1000:.1f} ms.")
    for interface in INTERFACES:
        if rows := selected_rows(interface, arguments.interfaces, arguments.operations):
            run.measure_interface(interface, rows)
    for name, measure in FIGURES.items():
        if name in arguments.interfaces:
            with start_quorate(arguments.program) as store:
                measure(store)
    print(f"\nFinished in {time.monotonic() - started:.0f} s.")
    report.print_worst_gaps(run.results)
    if run.failed:
        sys.exit("\n  ".join(["failed rows:", *run.failed]))


main()
