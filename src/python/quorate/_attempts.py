"""The attempts of one request, which decide when and where it is sent, and which node is at fault.

A failure is one of three kinds:

- A fault of the node, such as no response or a retryable error. The address is marked, and the request moves on.
- A fault of the request, such as an invalid key or a failed condition. No other node is asked.
- A *rejection*, such as a denial, which may be either: the node could have an old access policy, version or
  configuration. Other addresses are asked at once. If one accepts the request, those that rejected it are marked.

A *cycle* tries each address at most once, and a pause separates it from the next.
"""

import math
import re
import ssl
import time
from dataclasses import dataclass, field

from ._balancer import Address
from ._credentials import LOG, Credentials
from ._request import Request
from ._retry import ACCEPTED, OUT_OF_RANGE, Failure
from ._runtime import RANDOM, HttpRequest, NoResponse, Response
from ._transport import Transport

# The share of the timeout that one attempt gets, so that a request outlasts two hung nodes.
ATTEMPT_SHARE = 1 / 3
# The share and the seconds within which a connection must open while other addresses are untried (see RFC 8305).
CONNECT_SHARE = 1 / 20
CONNECT_TIMEOUT_MIN = 0.25
# The share that must remain for a retry. A hopeless attempt could only make the outcome unknown.
RETRY_SHARE_MIN = 1 / 10
# The share of an attempt's time that the node gets, so that its own error arrives in time.
NODE_SHARE = 0.8
# The limit of the HTTP API's `timeout_ms`.
NODE_TIMEOUT_MS_MAX = 60_000
# The bounds of the pause after a cycle, in seconds.
BACKOFF_MIN = 0.02
BACKOFF_MAX = 1.0
# The addresses whose rejection is final. They belong to at least two nodes, even with both IPv4 and IPv6.
REJECTIONS_MAX = 3

# The TLS alerts with which a node ends the handshake, before it reads a request, if it rejects a client certificate.
CERTIFICATE_ALERT = re.compile("ALERT_(BAD_CERTIFICATE|CERTIFICATE_|DECRYPT_ERROR|HANDSHAKE_FAILURE|UNKNOWN_CA)")


@dataclass(slots=True)
class Cycle:
    """The results of the attempts since the last pause."""

    tried: set[Address] = field(default_factory=set)
    rejections: dict[Address, Failure] = field(default_factory=dict)
    untrusted: set[Address] = field(default_factory=set)
    was_accepted: bool = False
    retry_after: float = math.inf


class Attempts:
    """The attempts of one request, which go from address to address until the timeout."""

    def __init__(self, transport: Transport, timeout: float, *, is_urgent: bool = False) -> None:
        self.is_in_flight = False
        self.transport = transport
        self._balancer = transport.balancer
        self._timeout = timeout
        self._is_urgent = is_urgent
        self._deadline = time.monotonic() + timeout
        self._cycle = Cycle()
        self._backoff = BACKOFF_MIN
        self.address: Address | None = None
        self._credentials: Credentials | None = None
        self._has_new_credentials = False
        self._is_first_cycle = True

    def avoid(self, addresses: list[Address]) -> None:
        """Leaves addresses out of the first cycle, unless there are no others."""
        if any(it not in addresses for it in self._balancer.addresses()):
            self._cycle.tried.update(addresses)

    async def send(self, request: Request, headers: dict[str, str]) -> Response | Failure:
        """Makes one attempt, whose outcome the caller must pass to `record`."""
        self.address = None
        credentials = self._credentials = await self.transport.credentials.current()
        release = None
        if not self._is_urgent and not (release := await self.transport.runtime.acquire_slot(self._spare_time())):
            return Failure("the client's earlier requests used up the timeout; start fewer at once", no_effect=True)
        try:
            address = self.address = self._balancer.select(self._cycle.tried) or await self._resolve()
            if address is None:
                errors = [f"{host.url} ({host.lookup_error})" for host in self._balancer.hosts if not host.addresses]
                return Failure(f"failed to resolve {', '.join(errors) or 'another address'}", no_effect=True)
            self._cycle.tried.add(address)
            self.is_in_flight = True
            result = await self._exchange(address, credentials, request, headers)
            self.is_in_flight = False
            return result
        finally:
            if release is not None:
                release()

    def record(self, failure: Failure | None) -> None:
        """Updates the health of the addresses with the outcome of the last attempt."""
        if (address := self.address) is None:
            return
        if failure is not None:
            LOG.debug("an attempt at %s failed: %s", address, failure.message)
            if failure.is_rejection:
                self._cycle.rejections[address] = failure
                return
        is_healthy = failure is None or not failure.retryable or failure.code == OUT_OF_RANGE
        if is_healthy:
            address.mark_healthy()
        else:
            address.mark_failed()
        if is_healthy or failure is not None and failure.code in ACCEPTED:
            self._cycle.was_accepted = True
            for other in self._cycle.rejections:
                other.mark_failed()

    async def prepare_retry(self, failure: Failure) -> bool:
        """Waits until the next attempt is due. Returns false at once if that would be too late or in vain."""
        if failure.code == OUT_OF_RANGE or failure.is_rejection and await self._renew_credentials():
            # The node is not at fault, and each of these happens only once per request.
            self._start_cycle()
            return self._spare_time() > 0
        current = self._cycle
        current.retry_after = min(current.retry_after, failure.retry_after)
        # Other nodes need not wait for one that is down, but must not take the load that one has shed.
        wait = failure.retry_after if failure.is_overload else 0
        backoff = 0.0
        if not self._has_untried():
            await self._balancer.wait_for_addresses(current.tried, min(self._connect_timeout(), self._spare_time()))
        if not self._has_untried():
            if current.rejections and not current.was_accepted:
                return False
            wait = max(wait, current.retry_after)
            backoff = self._backoff * RANDOM.uniform(0.5, 1)
            self._backoff = min(2 * self._backoff, BACKOFF_MAX)
            self._start_cycle()
            self._is_first_cycle = False
        if wait >= (spare := self._spare_time()):
            return False
        await self.transport.runtime.sleep(min(max(wait * RANDOM.uniform(1, 1.2), backoff), spare))
        return True

    def _start_cycle(self) -> None:
        # The request continues because a node has accepted it or the credentials have changed.
        for rejection in self._cycle.rejections.values():
            rejection.is_outdated = True
        self._cycle = Cycle()

    async def _resolve(self) -> Address | None:
        await self._balancer.wait_for_addresses(self._cycle.tried, self._spare_time())
        return self._balancer.select(self._cycle.tried)

    async def _exchange(
        self, address: Address, credentials: Credentials, request: Request, headers: dict[str, str]
    ) -> Response | Failure:
        limit = max(min(self._timeout * ATTEMPT_SHARE, self._deadline - time.monotonic()), 0.001)
        # Later cycles, and the last address of the first, give a slow path all the time of an attempt.
        is_hurried = self._is_first_cycle and len(self._balancer.addresses()) > len(self._cycle.tried)
        connect_limit = min(limit, self._connect_timeout()) if is_hurried else limit
        target = request.target(max(1, min(int(limit * NODE_SHARE * 1000), NODE_TIMEOUT_MS_MAX)))
        headers = {**request.headers, **headers, "Quorate-Target": target}
        if credentials.token is not None:
            headers["Authorization"] = f"Bearer {credentials.token}"
        try:
            http = HttpRequest(request.method, target, request.body, headers, limit, connect_limit, request.is_stream)
            response = await address.send(http, credentials.tls)
        except NoResponse as error:
            return self._classify(address, error)
        is_served = response.stream is not None if request.is_stream else _is_result(response)
        return response if is_served else Failure.from_response(str(address), response)

    def _classify(self, address: Address, error: NoResponse) -> Failure:
        message = f"no response from {address}: {error}"
        cause: BaseException | None = error
        while cause is not None:
            if isinstance(cause, ssl.SSLCertVerificationError):
                # Another node may have a valid certificate, but if none has, waiting does not help.
                self._cycle.untrusted.add(address)
                is_last = self._cycle.untrusted.issuperset(self._balancer.addresses())
                return Failure(message, retryable=not is_last, no_effect=True)
            if isinstance(cause, ssl.SSLError) and CERTIFICATE_ALERT.search(str(cause)):
                message = f"{address} rejected the TLS handshake; check the client certificate: {cause}"
                return Failure(message, "not_authenticated", retryable=False, no_effect=True)
            cause = cause.__cause__
        return Failure(message, no_effect=not error.was_sent)

    async def _renew_credentials(self) -> bool:
        """Returns whether the credentials have changed since the last attempt, which counts once per request."""
        if self._has_new_credentials or len(self._cycle.rejections) > 1:
            return False
        source = self.transport.credentials
        has_changed = await source.current() != self._credentials or await source.reload() != self._credentials
        self._has_new_credentials = has_changed
        return has_changed

    def _has_untried(self) -> bool:
        untried = [it for it in self._balancer.addresses() if it not in self._cycle.tried]
        rejections = 0 if self._cycle.was_accepted else len(self._cycle.rejections)
        # Once two addresses agree, a third opinion is not worth waiting for a failed one.
        return rejections < REJECTIONS_MAX and any(rejections < 2 or it.failed_at is None for it in untried)

    def _connect_timeout(self) -> float:
        return max(self._timeout * CONNECT_SHARE, CONNECT_TIMEOUT_MIN)

    def _spare_time(self) -> float:
        return self._deadline - time.monotonic() - self._timeout * RETRY_SHARE_MIN


def _is_result(response: Response) -> bool:
    """Returns whether a node has served the request. Another server may have taken over its address."""
    # Siblings (300) and an absent item (404) are results.
    if "quorate-context" in response.headers:
        return response.status in (200, 300, 404)
    return response.status in (200, 202) and response.headers.get("content-type", "").startswith("application/json")
