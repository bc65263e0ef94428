"""The namespaces in which a suite runs, so that it neither reaches other hosts nor leaves a process behind."""

import os
import subprocess
import sys

# The variable that tells the restarted program that it has its namespaces.
MARKER = "BENCH_IN_NAMESPACES"


def restart_in_namespaces() -> None:
    """Restarts the program as process 1 of new namespaces, and returns only there.

    Process 1 ignores signals that have no handler. Its exit kills the other processes.
    """
    if os.environ.pop(MARKER, None):
        # These would override the configuration of the servers.
        for name in [name for name in os.environ if name.startswith("QUORATE_")]:
            del os.environ[name]
        return
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    unshare = ["unshare", *user, "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    probe = subprocess.run([*unshare, "ip", "tuntap", "add", "mode", "tun"], capture_output=True, text=True)
    if probe.returncode != 0:
        sys.exit(
            f"cannot create a network namespace with a TUN device: {probe.stderr.strip()}\n"
            "Run as root, or allow unprivileged user namespaces and access to /dev/net/tun. A container needs "
            "--privileged."
        )
    os.execvpe("unshare", [*unshare, sys.executable, *sys.orig_argv[1:]], os.environ | {MARKER: "1"})
