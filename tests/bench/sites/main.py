"""Measures a cluster in three sites, with real processes on links that have a delay and a limited rate.

Each result is a row of a Markdown table, with its target. A missed target is reported in its row; only an error makes
the program fail. src/docs/reference/benchmarks.md describes the method.

The program runs in namespaces of its own, with all files on a private tmpfs. The kernel therefore removes every
process, device and file when it ends, even if it is killed.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback

from namespaces import restart_in_namespaces
from scenarios import SCENARIOS

SCRATCH_DIR = "/dev/shm"


def parse_arguments():
    scenarios = "\n".join(f"  {name:15}{scenario.__doc__}" for name, scenario in SCENARIOS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"scenarios:\n{scenarios}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("program", help="the quorate executable")
    parser.add_argument("scenarios", nargs="*", help="the scenarios to run; defaults to all")
    arguments = parser.parse_args()
    for name in set(arguments.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenario {name}; choose from {', '.join(SCENARIOS)}")
    program = shutil.which(arguments.program) or parser.error(f"{arguments.program} is not an executable")
    return os.path.abspath(program), arguments.scenarios or list(SCENARIOS)


def run(program, names):
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", SCRATCH_DIR], check=True)
    os.environ["TMPDIR"] = SCRATCH_DIR
    start = time.monotonic()
    print("| Figure | Result | Target | Measurements |\n|---|---:|---|---|", flush=True)
    failed = []
    for name in names:
        try:
            SCENARIOS[name](program)
        except Exception:
            traceback.print_exc()
            failed.append(name)
    print(f"\nFinished in {time.monotonic() - start:.0f} s.")
    if failed:
        sys.exit(f"failed scenarios: {', '.join(failed)}")


if __name__ == "__main__":
    arguments = parse_arguments()
    restart_in_namespaces()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: os._exit(128 + number))
    run(*arguments)
