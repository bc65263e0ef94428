"""The choice of a node. Each URL is a `Host`, and each IP address of its name is an `Address` with its own health.

Requests stay with one healthy address, and use a failed one only if no other is left. Lookups of names and probes of
failed addresses run in the background, so a request waits neither for a slow resolver nor for a node that is still
down. Requests start that work; an idle client does none.

The client also asks a node for the URLs of all members. It uses one only after a probe has succeeded, so members that
it cannot reach cost no request any time. It drops a URL that is no longer listed, because that node may have been
removed or revoked. Such a node would still list itself, so the client never relies on one discovered member if it knows
others. The URLs that the application gave are never dropped, and come first while they are healthy, because the other
members may be in another site, or behind the application's proxy.

There are no mutexes, which a fork could leave locked. Threads share deques, whose operations are atomic, and
attributes, where a race costs at most an attempt, a lookup or a probe.
"""

import ipaddress
import math
import os
import re
import socket
import time
from collections import Counter, deque
from collections.abc import Collection, Coroutine
from contextlib import suppress
from ssl import SSLContext
from typing import Any
from urllib.parse import urlsplit

from ._credentials import LOG, CredentialSource
from ._runtime import RANDOM, Connection, HttpRequest, NoResponse, Response, Runtime, Task, run

# The idle connections per address. A listener accepts 1,024 from all clients together.
IDLE_MAX = 64
# The number of members that a client learns, which is as many as a profile can list.
MEMBERS_MAX = 64
# The number of discovered members that are asked for the members, so that one of them can be outvoted.
WITNESSES = 3

# The remaining constants are in seconds.
# The time after which a client changes nodes without a failure, so that a restarted node regains its share.
ROTATION_INTERVAL = 60
# The time between two checks for due lookups and probes.
MAINTENANCE_INTERVAL = 1
# The time between two lookups of a name, and the shortest one, which applies when a request has tried every address.
LOOKUP_INTERVAL = 10
LOOKUP_INTERVAL_MIN = 1
# The pause of a request that waits for a lookup. Polling works across threads, event loops and forks.
LOOKUP_POLL = 0.002
# The bounds of the time until a failed address is probed. It doubles with each failure.
PROBE_DELAY_MIN = 1
PROBE_DELAY_MAX = 30
PROBE_TIMEOUT = 3
# The time for which canceled requests may have waited for an address, in total, before it counts as failed.
UNANSWERED_MAX = 1


class Host:
    """A URL, and the addresses of its name."""

    def __init__(self, url: str, runtime: Runtime, *, is_discovered: bool = False) -> None:
        parts = urlsplit(url)
        if not parts.hostname or not re.fullmatch(r"https?://[^/?#@]{1,300}/?", url):
            # The URL is not quoted, because it may contain credentials.
            raise ValueError("invalid URL; use http://HOST:PORT or https://HOST:PORT, without credentials or a path")
        self.url = url
        self.runtime = runtime
        self.is_discovered = is_discovered
        self.is_encrypted = parts.scheme == "https"
        self.port = parts.port or (443 if self.is_encrypted else 80)
        self._query = parts.hostname.encode("idna").decode()
        self.name = self._query.rstrip(".")
        self.header = f"[{self.name.partition('%')[0]}]" if ":" in self.name else self.name
        self.header += f":{parts.port}" if parts.port else ""
        self.addresses: list[Address] = []
        self.lookup: Task | None = None
        self.lookup_error = "timed out"
        self._looked_up_at = -math.inf
        try:
            is_loopback = ipaddress.ip_address(self.name).is_loopback
        except ValueError:
            is_loopback = self.name == "localhost"
        else:
            self.addresses = [Address(self, self.name)]
            self._looked_up_at = math.inf
        self.is_confidential = self.is_encrypted or is_loopback

    def start_lookup(self, interval: float) -> None:
        """Starts a lookup unless one is running or has ended within `interval`."""
        if time.monotonic() - self._looked_up_at >= interval and not _is_running(self.lookup):
            self.lookup = _start(self.runtime, self.look_up(), "quorate-lookup")

    async def look_up(self) -> None:
        try:
            entries = await self.runtime.call_blocking(
                lambda: socket.getaddrinfo(self._query, self.port, type=socket.SOCK_STREAM)
            )
        except OSError as error:
            # The known addresses stay, so that an outage of the resolver is not one of the cluster.
            LOG.debug("failed to resolve %s: %s", self.name, error)
            self.lookup_error = str(error)
        else:
            ips = {f"{it[0]}%{it[-1]}" if len(it) == 4 and it[-1] else str(it[0]) for *_, it in entries}
            known = {address.ip: address for address in self.addresses}
            self.addresses = [known.pop(ip) if ip in known else Address(self, ip) for ip in sorted(ips)]
            for removed in known.values():
                removed.close()
        self._looked_up_at = time.monotonic()


class Address:
    """One IP address of a host, with its health and its idle connections."""

    def __init__(self, host: Host, ip: str) -> None:
        self.host = host
        self.ip = ip
        self.failed_at: float | None = None
        self.probe: Task | None = None
        self.has_served = False
        self._is_silent = False
        self._probe_delay = 0.0
        self._unanswered = 0.0
        self._idle: deque[Connection] = deque()

    def __str__(self) -> str:
        return self.host.url if self.ip == self.host.name else f"{self.host.url} at {self.ip}"

    def rank(self) -> tuple[bool, float, bool, float]:
        """Returns a key that sorts healthy addresses first, given before discovered ones, and silent ones last."""
        return self._is_silent, self.failed_at or -math.inf, self.host.is_discovered, RANDOM.random()

    def mark_healthy(self) -> None:
        self.has_served = True
        self.failed_at = None
        self._probe_delay = 0

    def mark_failed(self) -> None:
        now = time.monotonic()
        # Concurrent requests report the same failure.
        if self.failed_at is None or now - self.failed_at >= self._probe_delay:
            self._probe_delay = min(max(2 * self._probe_delay, PROBE_DELAY_MIN), PROBE_DELAY_MAX)
        self.failed_at = now

    async def send(self, request: HttpRequest, tls: SSLContext | None) -> Response:
        """Sends one request on a pooled connection, or for a stream on a new one."""
        idle = self._idle
        connection = self._new_connection(tls) if request.is_stream else self._take_connection(tls)
        started = time.monotonic()
        try:
            response = await self._exchange(connection, request)
        except NoResponse:
            # The other connections have taken the same path, and each would cost another timeout.
            connection.close()
            self.close()
            raise
        except BaseException:
            # An application whose own timeout is shorter than an attempt would otherwise stay with a hung node.
            self._unanswered += time.monotonic() - started
            connection.close()
            if self._unanswered >= UNANSWERED_MAX:
                self._is_silent = True
                self.mark_failed()
                self.close()
            raise
        if response.stream is not None:
            return response
        if idle is self._idle and len(idle) < IDLE_MAX:
            idle.append(connection)
        else:
            connection.close()
        return response

    def start_probe(self, tls: SSLContext | None) -> None:
        """Starts a probe if the address has failed and one is due."""
        failed_at = self.failed_at
        if failed_at is not None and time.monotonic() - failed_at >= self._probe_delay and not _is_running(self.probe):
            self.probe = _start(self.host.runtime, self._probe(tls), "quorate-probe")

    def close(self) -> None:
        """Closes the idle connections, and those in use once their requests have ended."""
        idle = self._idle
        self._idle = deque()
        with suppress(IndexError):
            while True:
                idle.pop().close()

    async def ask(self, request: HttpRequest, tls: SSLContext | None) -> Response:
        """Sends a request of the client itself, on a connection of its own."""
        connection = self._new_connection(tls)
        try:
            return await self._exchange(connection, request)
        finally:
            connection.close()

    async def is_ready(self, tls: SSLContext | None) -> bool:
        try:
            # A proxy may deny this path although its node is ready.
            request = HttpRequest("GET", "/readyz", None, {}, PROBE_TIMEOUT, PROBE_TIMEOUT)
            return (await self.ask(request, tls)).status < 500
        except NoResponse:
            return False

    async def _probe(self, tls: SSLContext | None) -> None:
        if await self.is_ready(tls):
            # The delay is kept until a request succeeds, because a node can be ready and still fail requests.
            self.failed_at = None
        elif self.failed_at is not None:
            self.mark_failed()

    async def _exchange(self, connection: Connection, request: HttpRequest) -> Response:
        request.headers["Host"] = self.host.header
        try:
            response = await connection.send(request)
            # Without a length, the end of the stream looks like the end of the headers or of the body.
            headers = response.headers
            has_length = "content-length" in headers or "chunked" in headers.get("transfer-encoding", "").lower()
            if not has_length and response.stream is None:
                message = f"HTTP status {response.status} came without a length, so it may be truncated"
                raise NoResponse(message, was_sent=True)
        except NoResponse:
            self._is_silent = True
            self.mark_failed()
            raise
        self._is_silent = False
        self._unanswered = 0
        return response

    def _take_connection(self, tls: SSLContext | None) -> Connection:
        with suppress(IndexError):
            while True:
                connection = self._idle.pop()
                if connection.is_reusable() and (connection.tls is tls or not self.host.is_encrypted):
                    return connection
                connection.close()
        return self._new_connection(tls)

    def _new_connection(self, tls: SSLContext | None) -> Connection:
        host = self.host
        return host.runtime.connection(self.ip, host.port, host.name, tls if host.is_encrypted else None)


class Balancer:
    """The hosts of a client, and the address at which its requests start."""

    def __init__(self, hosts: list[Host], runtime: Runtime, credentials: CredentialSource, *, discovers: bool) -> None:
        self.hosts = hosts
        self._members: dict[str, Host] = {}
        self._discovery: Task | None = None
        self._discover_at = -math.inf if discovers else math.inf
        self._runtime = runtime
        self._credentials = credentials
        self._current: Address | None = None
        self._pid: int | None = None
        self._maintain_at = -math.inf
        self._rotate_at = -math.inf

    def addresses(self) -> list[Address]:
        return [address for host in self.hosts for address in host.addresses]

    def select(self, tried: Collection[Address] = ()) -> Address | None:
        """Returns the best address that a request has not tried."""
        now = time.monotonic()
        if now >= self._maintain_at or self._pid != os.getpid():
            self._maintain(now)
        current = self._current
        is_usable = current is not None and current.failed_at is None and current in current.host.addresses
        if is_usable and current not in tried:
            return current
        best = min((it for it in self.addresses() if it not in tried), key=Address.rank, default=None)
        if not is_usable:
            self._current = best
        return best

    async def wait_for_addresses(self, tried: Collection[Address], timeout: float) -> None:
        """Resolves the names again, until that has ended or has found an address that a request has not tried."""
        deadline = time.monotonic() + timeout
        # The first answer decides where a new client starts, which should differ between clients.
        for host in RANDOM.sample(self.hosts, len(self.hosts)):
            host.start_lookup(LOOKUP_INTERVAL_MIN)
        while time.monotonic() < deadline and any(_is_running(host.lookup) for host in self.hosts):
            await self._runtime.sleep(LOOKUP_POLL)
            if any(address not in tried for address in self.addresses()):
                return

    async def close(self) -> None:
        tasks = [self._discovery, *(host.lookup for host in self.hosts), *(it.probe for it in self.addresses())]
        for task in tasks:
            if task is not None:
                await task.cancel()
        for address in self.addresses():
            address.close()

    def _maintain(self, now: float) -> None:
        self._maintain_at = now + MAINTENANCE_INTERVAL
        # The children of a forking server should not all use their parent's node.
        if now >= self._rotate_at or self._pid != os.getpid():
            self._pid = os.getpid()
            self._rotate_at = now + ROTATION_INTERVAL
            self._current = None
        for host in RANDOM.sample(self.hosts, len(self.hosts)):
            host.start_lookup(LOOKUP_INTERVAL)
        # If all addresses have failed, requests try them anyway.
        if any(address.failed_at is None for address in self.addresses()):
            for address in self.addresses():
                address.start_probe(self._credentials.tls)
        if now >= self._discover_at and not _is_running(self._discovery):
            # Without TLS, nothing would prove that a URL leads to a node of this cluster.
            sources = [it for it in self.addresses() if it.host.is_encrypted and it.has_served]
            if sources:
                self._discover_at = now + LOOKUP_INTERVAL
                sources.sort(key=Address.rank)
                self._discovery = _start(self._runtime, self._discover(sources), "quorate-discovery")

    async def _ask_for_members(self, source: Address) -> dict[str, Host] | None:
        credentials = self._credentials.latest
        headers = {"Authorization": f"Bearer {credentials.token}"} if credentials.token else {}
        request = HttpRequest("GET", "/v1/cluster/status", None, headers, PROBE_TIMEOUT, PROBE_TIMEOUT)
        try:
            nodes = (await source.ask(request, credentials.tls)).json()["nodes"]
            urls = [node["url"] for node in nodes if node.get("url")][:MEMBERS_MAX]
            return {url: self._members.get(url) or Host(url, self._runtime, is_discovered=True) for url in urls}
        except (NoResponse, ValueError, LookupError, TypeError, AttributeError) as error:
            LOG.debug("failed to list the members through %s: %r", source, error)
            return None

    async def _list_members(self, sources: list[Address]) -> dict[str, Host] | None:
        """Returns the members that a given URL lists, or else those that most of the witnesses list."""
        answers: dict[Host, dict[str, Host]] = {}
        for source in sources:
            # An address that has failed could cost a timeout.
            if len(answers) == WITNESSES or (source is not sources[0] and source.failed_at is not None):
                break
            if source.host not in answers and (listed := await self._ask_for_members(source)) is not None:
                if not source.host.is_discovered:
                    return listed
                answers[source.host] = listed
        if not answers:
            return None
        votes = Counter(url for listed in answers.values() for url in listed)
        hosts = {url: host for listed in answers.values() for url, host in listed.items()}
        return {url: host for url, host in hosts.items() if 2 * votes[url] > len(answers)}

    async def _discover(self, sources: list[Address]) -> None:
        members = await self._list_members(sources)
        if members is None:
            return
        self._members = members
        removed = [host for host in self.hosts if host.is_discovered and host.url not in members]
        self.hosts = [host for host in self.hosts if host not in removed]
        for host in removed:
            # A late response could mark an address as healthy again, so the host must no longer have it.
            addresses, host.addresses = host.addresses, []
            for address in addresses:
                address.close()
        candidates = [host for host in members.values() if host.is_encrypted and host not in self.hosts]
        for host in RANDOM.sample(candidates, len(candidates)):
            await host.look_up()
            known = {(address.ip, address.host.port) for address in self.addresses()}
            new = [address for address in host.addresses if (address.ip, host.port) not in known]
            for address in new:
                if await address.is_ready(self._credentials.latest.tls):
                    address.mark_healthy()
                    self.hosts = [*self.hosts, host]
                    break


def _start(runtime: Runtime, coroutine: Coroutine[Any, Any, None], name: str) -> Task | None:
    try:
        return runtime.spawn(coroutine, name)
    except RuntimeError:
        # No thread can start at the process's limit or, in some versions of Python, in an `atexit` function.
        run(coroutine)
        return None


def _is_running(task: Task | None) -> bool:
    return task is not None and task.is_running()
