"""Retries. `Attempts` decides when and where a request is sent, and `Operation` decides what its failures mean."""

import logging
import os
import re
import ssl
import time
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from typing import Self

from urllib3 import BaseHTTPResponse

from ._errors import AccessDenied, ConditionFailed, Error, Indeterminate, Rejected, Unavailable
from ._transport import RANDOM, Node, NoResponse, Transport
from ._values import Fields, Item

LOG = logging.getLogger("quorate")

# The share of the timeout that one attempt gets, so that a request outlasts two hung nodes.
ATTEMPT_SHARE = 1 / 3
# The share that must remain for a retry. A hopeless attempt could only make the outcome unknown.
RETRY_SHARE_MIN = 1 / 10
# The share of an attempt's time that the node gets, so that its own error arrives in time.
NODE_SHARE = 0.8
# The limit of the HTTP API's `timeout_ms`.
NODE_TIMEOUT_MS_MAX = 60_000
# The bounds of the pause after all nodes have failed, in seconds.
BACKOFF_MIN, BACKOFF_MAX = 0.02, 1.0

# The code with which a node asks for a first attempt to start again, under an ID that it provides.
OUT_OF_RANGE = "write_id_out_of_range"

DENIED = {"not_authenticated", "not_allowed"}
# The codes that rule out a write to any table. `overloaded` and the like do not in an ordinary table, because the node
# may have forwarded the write to another owner first.
NEVER_EXECUTED = DENIED | {
    "bad_input", "body_timed_out", "conflict", "headers_too_large", "no_such_method", "no_such_path", "too_large",
    "unsupported",
}  # fmt: skip
NEVER_PROPOSED = NEVER_EXECUTED | {"disk_full", "not_applied", "overloaded", "uninitialized"}


@dataclass
class Failure:
    """The failure of one attempt. It has a code only if it comes from a node."""

    message: str
    code: str | None = None
    retryable: bool = True
    no_effect: bool = False
    retry_after: float = 0
    details: Fields = field(default_factory=dict)

    @classmethod
    def decode(cls, error: Fields) -> Self:
        delay = error.get("retry_after_ms", 0) / 1000
        return cls(error["message"], error["code"], error["retryable"], error.get("no_effect", False), delay, error)

    @classmethod
    def from_response(cls, url: str, response: BaseHTTPResponse) -> Self:
        status = response.status
        try:
            failure = cls.decode(response.json()["error"])
        except (ValueError, LookupError, TypeError, AttributeError):
            # A proxy has responded, or the node could not parse the request. The body may echo the token.
            failure = cls(
                f"{url} responded with HTTP status {status} ({response.reason})",
                retryable=status >= 500 or status in (408, 429),
                no_effect=400 <= status < 500,
            )
        failure.retry_after = failure.retry_after or _parse_retry_after(response.headers.get("Retry-After", "0"))
        return failure


class Operation:
    """The state of a read across its attempts, and the base class for writes."""

    def __init__(self) -> None:
        self.write_id: str | None = None
        self.attempt = 1
        self._failure = Failure("the request was not sent")

    def headers(self, transport: Transport) -> dict[str, str]:
        """Returns the headers that identify the next attempt."""
        if self.write_id is None:
            return {}
        return {"Quorate-Write-Id": self.write_id} | transport.attempt_header(self.attempt)

    def record_success(self) -> None:
        """Records that an attempt has succeeded."""

    def record_failure(self, failure: Failure) -> bool:
        """Records a failed attempt, and returns whether to try again."""
        # A node's explanation is more useful than a later connection error.
        if failure.code or not self._failure.code:
            self._failure = failure
        return failure.retryable

    def error(self) -> Error:
        """Returns the exception with which to give up."""
        return self._classify(self._failure)._with(code=self._failure.code, retry_after=self._failure.retry_after)

    def _classify(self, failure: Failure) -> Error:
        if failure.code in DENIED:
            return AccessDenied(failure.message)
        return Unavailable(failure.message) if failure.retryable else Rejected(failure.message)


class Write(Operation):
    """A write to an ordinary table. `write_id` is that of an earlier call, which may have taken effect."""

    _RULED_OUT = NEVER_EXECUTED

    def __init__(self, write_id: str | None) -> None:
        super().__init__()
        if write_id is not None and not re.fullmatch(r"[0-9a-fA-F]{32}", write_id):
            raise ValueError(f"invalid write ID {write_id!r}; use 32 hexadecimal digits")
        self._may_apply = write_id is not None
        self.write_id = write_id or self._new_id()
        self.attempt = 1 if write_id is None else 2

    def record_failure(self, failure: Failure) -> bool:
        if failure.code == OUT_OF_RANGE and self.attempt == 1:
            self.write_id, self.attempt = failure.details["next_write_id"], 2
            failure.retryable = True
        elif not (failure.no_effect or failure.code in self._RULED_OUT):
            # An attempt without effect does not count. Nothing resets this, because a failure says nothing about
            # earlier attempts.
            self._may_apply = True
            self.attempt += 1
        return super().record_failure(failure)

    def _new_id(self) -> str | None:
        # A UUIDv7. The 12 bits after its version are zero, so that it is never taken for an ID of Quorate's own.
        return f"{time.time_ns() // 1_000_000:012x}7000{1 << 63 | int.from_bytes(os.urandom(8), 'big') >> 2:016x}"

    def _classify(self, failure: Failure) -> Error:
        if not self._may_apply:
            return super()._classify(failure)
        return Indeterminate(f"an attempt may have taken effect: {failure.message}")._with(write_id=self.write_id)


class UnrepeatableWrite(Write):
    """A write without an ID, which is retried only while no attempt can have taken effect."""

    def record_failure(self, failure: Failure) -> bool:
        return super().record_failure(failure) and not self._may_apply

    def _new_id(self) -> None:
        return None


class CasWrite(Write):
    """A write to a `.cas` table. The item records its outcome, so a failed condition is final for all attempts."""

    _RULED_OUT = NEVER_PROPOSED

    def __init__(self, write_id: str | None, transport: Transport) -> None:
        self._transport, self._owns_id = transport, write_id is None
        super().__init__(write_id)

    def record_success(self) -> None:
        self._release_id()

    def record_failure(self, failure: Failure) -> bool:
        if failure.code == "condition_failed":
            self._release_id()
        elif failure.code == "outcome_unknown":
            failure.retryable = True
            if failure.no_effect and not self._may_apply:
                failure.code = "not_applied"
        return super().record_failure(failure)

    def _new_id(self) -> str:
        return self._transport.new_cas_id()

    def _release_id(self) -> None:
        if self._owns_id and self.write_id:
            self._transport.release_cas_id(self.write_id)

    def _classify(self, failure: Failure) -> Error:
        if failure.code != "condition_failed":
            return super()._classify(failure)
        current = Item._decode(failure.details["current"])
        return ConditionFailed(failure.message)._with(outcome=failure.details["outcome"], current=current)


class Resolve(CasWrite):
    """A request for the outcome of an earlier write, whose ID is in the query."""

    def headers(self, transport: Transport) -> dict[str, str]:
        return {}


class Attempts:
    """The attempts of one request, which go from node to node until the timeout."""

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport, self._timeout = transport, timeout
        self._deadline = time.monotonic() + timeout
        self._node = transport.current()
        self._failures = 0
        self._untrusted: set[Node] = set()
        self._backoff = BACKOFF_MIN

    def send(
        self, method: str, path: str, query: str, body: bytes | None, headers: dict[str, str]
    ) -> BaseHTTPResponse | Failure:
        """Makes one attempt. Each parameter in `query` starts with an ampersand."""
        now = time.monotonic()
        limit = min(self._timeout * ATTEMPT_SHARE, self._deadline - now)
        timeout_ms = max(1, min(int(limit * NODE_SHARE * 1000), NODE_TIMEOUT_MS_MAX))
        target = f"{path}?timeout_ms={timeout_ms}{query}"
        try:
            response = self._node.send(method, target, body, self._transport.headers | headers, now + limit)
        except NoResponse as error:
            # Another node may have a valid certificate, but waiting does not help.
            if isinstance(error.__cause__, ssl.SSLCertVerificationError):
                self._untrusted.add(self._node)
            return Failure(
                str(error),
                retryable=not self._untrusted.issuperset(self._transport.nodes),
                no_effect=not error.was_sent,
            )
        # Siblings (300) and an absent item (404) are results.
        if response.status == 200 or response.status in (300, 404) and "Quorate-Context" in response.headers:
            return response
        return Failure.from_response(self._node.url, response)

    def prepare_retry(self, failure: Failure) -> bool:
        """Changes nodes and waits until the next attempt is due. Returns false at once if that would be too late."""
        LOG.debug("an attempt at %s failed: %s", self._node.url, failure.message)
        spare = self._deadline - time.monotonic() - self._timeout * RETRY_SHARE_MIN
        if failure.code == OUT_OF_RANGE:
            # The node is healthy, and this happens only once per write.
            return spare > 0
        self._node = self._transport.skip(self._node)
        self._failures += 1
        if failure.retry_after >= spare:
            return False
        delay = failure.retry_after * RANDOM.uniform(1, 1.2)
        if self._failures % len(self._transport.nodes) == 0:
            delay = max(delay, self._backoff * RANDOM.uniform(0.5, 1))
            self._backoff = min(2 * self._backoff, BACKOFF_MAX)
        time.sleep(min(delay, spare))
        return True


def _parse_retry_after(text: str) -> float:
    try:
        return int(text) if text.isdigit() else max(0, parsedate_to_datetime(text).timestamp() - time.time())
    except ValueError:
        return 0
