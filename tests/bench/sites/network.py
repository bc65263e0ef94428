"""Sites as network namespaces, joined by links with a delay, a rate and a queue.

Each link is a pair of TUN devices. One process per direction copies the packets between them, so the kernel needs no
netem. Packets have at most 1,500 bytes, and are lost only if the queue is full or the link is cut.
"""

import contextlib
import ctypes
import fcntl
import itertools
import math
import multiprocessing
import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections import deque
from typing import NamedTuple

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
MTU = 1500
HOSTS_PER_SITE = 3
# A link drops a packet that would wait for longer than this.
QUEUE_SECONDS = 0.05
# A busy relay handles its packets in batches at this interval, which saves most of its CPU time.
BATCH_SECONDS = 0.0005
# The time that TCP gets to leave slow start, and the time for which its rate is then measured.
TCP_WARMUP_SECONDS = 2
TCP_SECONDS = 4


class Link(NamedTuple):
    """The round-trip time of a link, and its rate in each direction. A rate of zero drops every packet."""

    rtt_ms: float
    mbit: float = math.inf


class RelayState(ctypes.Structure):
    """The settings and the counter of one direction of a link, in memory that is shared with its relay."""

    _fields_ = [("delay", ctypes.c_double), ("bytes_per_second", ctypes.c_double), ("offered", ctypes.c_uint64)]


def relay(source, target, state, mtu=MTU):
    """Copies packets from one TUN device to another, forever."""
    in_flight = deque()
    idle_at = 0
    while True:
        if in_flight:
            time.sleep(BATCH_SECONDS)
        select.select([source], [], [], max(0, in_flight[0][0] - time.monotonic()) if in_flight else None)
        now = time.monotonic()
        with contextlib.suppress(BlockingIOError):
            while time.monotonic() < now + BATCH_SECONDS:
                packet = os.read(source, mtu)
                state.offered += len(packet)
                rate = state.bytes_per_second
                if rate and idle_at < now + QUEUE_SECONDS:
                    idle_at = max(idle_at, now) + len(packet) / rate
                    in_flight.append((idle_at + state.delay, packet))
        while in_flight and in_flight[0][0] <= now:
            os.write(target, in_flight.popleft()[1])


def open_tun(name):
    """Creates a TUN device, which lasts as long as the returned file descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


def check(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def open_namespace():
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


class Network:
    """Sites with one-letter names. `links` maps pairs of them, such as "ab", to a `Link`."""

    def __init__(self, links):
        self.sites = sorted(set("".join(links)))
        self.home = open_namespace()
        self.namespaces = {}
        devices = {}
        for site in self.sites:
            check(LIBC.unshare(CLONE_NEWNET))
            self.namespaces[site] = open_namespace()
            commands = ["link set lo up"]
            commands += [f"address add {self.address(site, host + 1)} dev lo" for host in range(HOSTS_PER_SITE)]
            for other in set(self.sites) - {site}:
                devices[site + other] = open_tun(f"to-{other}")
                # The device must not drop packets while its relay waits for a CPU.
                commands.append(f"link set to-{other} mtu {MTU} txqueuelen 20000 up")
                commands.append(f"route add {self.address(other, 0)}/24 dev to-{other} src {self.address(site, 1)}")
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
            check(LIBC.setns(self.home, CLONE_NEWNET))
        self.states = {pair: multiprocessing.RawValue(RelayState) for pair in devices}
        self.set_links(links)
        fork = multiprocessing.get_context("fork")
        self.relays = [
            fork.Process(target=relay, args=(devices[pair], devices[pair[::-1]], self.states[pair])) for pair in devices
        ]
        for process in self.relays:
            process.start()
        for device in devices.values():
            os.close(device)

    def close(self):
        for process in self.relays:
            process.kill()
            process.join()
        for namespace in [self.home, *self.namespaces.values()]:
            os.close(namespace)

    def address(self, site, host):
        return f"10.0.{self.sites.index(site)}.{host}"

    @contextlib.contextmanager
    def inside(self, site):
        """Places the sockets and processes that this thread creates within the block in `site`."""
        check(LIBC.setns(self.namespaces[site], CLONE_NEWNET))
        try:
            yield
        finally:
            check(LIBC.setns(self.home, CLONE_NEWNET))

    def set_links(self, links):
        for pair, link in links.items():
            for state in (self.states[pair], self.states[pair[::-1]]):
                state.delay = link.rtt_ms / 2000
                state.bytes_per_second = link.mbit * 1e6 / 8

    def cut_off(self, site):
        self.set_links({site + other: Link(0, mbit=0) for other in self.sites if other != site})

    def bytes_sent(self):
        """Returns the bytes that sites have sent to each other, including IP headers and dropped packets."""
        return sum(state.offered for state in self.states.values())

    def tcp_rate(self, source, target):
        """Returns the bytes per second that one TCP connection reaches after slow start."""
        with self.inside(target):
            listener = socket.create_server((self.address(target, 1), 0))
        with self.inside(source):
            sender = socket.create_connection(listener.getsockname())

        def send():
            with sender, contextlib.suppress(ConnectionError):
                for block in itertools.repeat(bytes(1 << 16)):
                    sender.sendall(block)

        def receive(seconds):
            start = time.monotonic()
            received = 0
            while time.monotonic() < start + seconds:
                received += len(receiver.recv(1 << 20))
            return received / (time.monotonic() - start)

        # Quorate uses Cubic too. The default of the kernel may be another algorithm.
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        thread = threading.Thread(target=send)
        thread.start()
        with listener, listener.accept()[0] as receiver:
            receive(TCP_WARMUP_SECONDS)
            rate = receive(TCP_SECONDS)
        thread.join()
        return rate
