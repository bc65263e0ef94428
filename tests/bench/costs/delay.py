"""The network of the suite's namespace, in which a delay between Quorate's nodes can be turned on and off.

While the delay is on, a routing rule sends the packets from one node to another into a TUN device, and the relay of
the suite `sites` returns them to that device later. Clients have another address, so their packets are never delayed.
"""

import contextlib
import ipaddress
import math
import multiprocessing
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from alternatives.clusters import HOSTS
from sites.network import RelayState, open_tun, relay

NODES = ipaddress.ip_network(f"{HOSTS[0]}/24", strict=False)
# QUIC has discovered the large packets of the loopback device, so they must still pass.
MTU = 65535
# MinIO refuses loopback addresses, and takes that of the device.
SETUP = f"""
link set lo up
link set delay mtu {MTU} txqueuelen 20000 up
address add 10.0.0.1/32 dev delay
route add {NODES} dev delay table 1
rule add priority 2 lookup local
rule delete priority 0
"""
RULE = f"priority 1 iif lo from {NODES} to {NODES} lookup 1"
# These let packets with the machine's own loopback addresses leave and enter through the device.
DEVICE_SETTINGS = {"delay/route_localnet": 1, "delay/accept_local": 1, "delay/rp_filter": 0, "all/rp_filter": 0}
PROBES = 9
PROBE_TIMEOUT_SECONDS = 5


def ip(commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)


class Delay:
    """Sets up the network of a new namespace. The relay lasts as long as this process."""

    def __init__(self, rtt_ms: float) -> None:
        device = open_tun("delay")
        for name, value in DEVICE_SETTINGS.items():
            Path("/proc/sys/net/ipv4/conf", name).write_text(str(value))
        ip(SETUP)
        state = RelayState(delay=rtt_ms / 2000, bytes_per_second=math.inf)
        fork = multiprocessing.get_context("fork")
        fork.Process(target=relay, args=(device, device, state, MTU), daemon=True).start()
        self.rtt_seconds = rtt_ms / 1000
        if rtt_ms:
            self.rtt_seconds = self.measure_rtt()
        if self.rtt_seconds < rtt_ms / 1000:
            raise RuntimeError(f"failed to delay packets: a round trip takes {self.rtt_seconds * 1000:.1f} ms")

    @contextlib.contextmanager
    def enabled(self) -> Iterator[None]:
        ip(f"rule add {RULE}")
        try:
            yield
        finally:
            # New packets must not overtake the last delayed ones, which QUIC would take for lost.
            time.sleep(self.rtt_seconds)
            ip(f"rule delete {RULE}")

    def measure_rtt(self) -> float:
        """Returns the time of a round trip, which includes the relay's own lag."""
        times = []
        with self.enabled(), socket.socket(type=socket.SOCK_DGRAM) as probe:
            probe.bind((HOSTS[0], 0))
            probe.settimeout(PROBE_TIMEOUT_SECONDS)
            for _ in range(PROBES):
                started = time.monotonic()
                probe.sendto(b"probe", probe.getsockname())
                probe.recv(16)
                times.append(2 * (time.monotonic() - started))
        return median(times)
