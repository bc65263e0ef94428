"""The meaning of failures: whether an operation is sent again, under which ID, and with which error it ends."""

import os
import re
import time
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from typing import Self

from ._errors import AccessDenied, ConditionFailed, CursorExpired, Error, Indeterminate, Rejected, Unavailable
from ._runtime import Response
from ._text import excerpt, single_line
from ._transport import Transport
from ._values import Fields, Item

# The code with which a node asks for a first attempt to start again, under an ID that it provides.
OUT_OF_RANGE = "write_id_out_of_range"

DENIED = {"not_authenticated", "not_allowed"}
# The codes that may be due to one node's access policy, configuration, version or proxy.
NODE_SPECIFIC = DENIED | {"no_such_method", "no_such_path", "target_rewritten", "unsupported"}
# The start of a `bad_input` for a request that a newer node may understand. The rest can quote the request.
UNKNOWN_NAME = re.compile(r"(invalid (batch|record update|table settings) \()?unknown (query parameter|variant|field)")
# The retryable codes that show that a node has not refused the request.
ACCEPTED = {"disk_full", "not_applied", "outcome_unknown", "overloaded", "quorum_not_met", "timed_out"}
# The codes that rule out a write to any table. `overloaded` and the like do not in an ordinary table, because the node
# may have forwarded the write to another owner first.
NEVER_EXECUTED = NODE_SPECIFIC | {"bad_input", "body_timed_out", "conflict", "headers_too_large", "too_large"}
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
    status: int | None = None
    is_outdated: bool = False

    def __post_init__(self) -> None:
        # The message also goes to the log.
        self.message = single_line(self.message)

    @property
    def is_rejection(self) -> bool:
        """Whether this node would fail the request again, but another might not."""
        if self.retryable:
            return False
        if self.code == "bad_input":
            return UNKNOWN_NAME.match(self.message) is not None
        return self.code is None or self.code in NODE_SPECIFIC

    @property
    def is_overload(self) -> bool:
        return self.code == "overloaded" or self.status == 429

    @property
    def relevance(self) -> int:
        """The precedence of this failure in an error: a node's answer, then its own state, then a lack of answers."""
        if self.is_outdated:
            return 0
        return 2 if not self.retryable or self.code in ACCEPTED else int(self.code is not None)

    @classmethod
    def decode(cls, error: Fields) -> Self:
        delay = error.get("retry_after_ms", 0) / 1000
        return cls(error["message"], error["code"], error["retryable"], error.get("no_effect", False), delay, error)

    @classmethod
    def from_response(cls, url: str, response: Response) -> Self:
        status = response.status
        try:
            failure = cls.decode(response.json()["error"])
        except ValueError, LookupError, TypeError, AttributeError:
            # A proxy has responded, or the node could not parse the request. The body may echo the token.
            failure = cls(
                f"{url} responded with HTTP status {status} ({response.reason})",
                retryable=status >= 500 or status in (408, 429),
                no_effect=400 <= status < 500,
            )
        failure.retry_after = failure.retry_after or _parse_retry_after(response.headers.get("retry-after", "0"))
        failure.status = status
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
        if failure.relevance >= self._failure.relevance:
            self._failure = failure
        return failure.retryable or failure.is_rejection

    def error(self) -> Error:
        """Returns the exception with which to give up."""
        return self._classify(self._failure)._with(code=self._failure.code, retry_after=self._failure.retry_after)

    def record_interruption(self, interruption: BaseException, *, is_in_flight: bool) -> None:
        """Makes `Indeterminate` the cause of a cancellation if the operation may take effect."""
        self.record_failure(Failure("the call was interrupted", no_effect=not is_in_flight))
        if isinstance(error := self.error(), Indeterminate):
            interruption.__cause__ = error

    def _classify(self, failure: Failure) -> Error:
        if failure.code in DENIED:
            return AccessDenied(failure.message)
        if failure.code == "cursor_expired":
            return CursorExpired(failure.message)
        return Unavailable(failure.message) if failure.retryable else Rejected(failure.message)


class Write(Operation):
    """A write to an ordinary table. `write_id` is that of an earlier call, which may have taken effect."""

    _RULED_OUT = NEVER_EXECUTED

    def __init__(self, write_id: str | None) -> None:
        super().__init__()
        if write_id is not None and not re.fullmatch(r"[0-9a-fA-F]{32}", write_id):
            raise ValueError(f"invalid write ID {excerpt(write_id)}; use 32 hexadecimal digits")
        self._may_apply = write_id is not None
        self.write_id = write_id or self._new_id()
        self.attempt = 1 if write_id is None else 2

    def set_microsecond(self, micros: int) -> None:
        """Changes a new ID so that its cell gets this microsecond, which a node derives from the lower half."""
        if self.write_id is not None:
            lower = int(self.write_id[16:], 16)
            self.write_id = f"{self.write_id[:16]}{lower - lower % 1000 + micros:016x}"

    def record_failure(self, failure: Failure) -> bool:
        if failure.code == OUT_OF_RANGE and self.attempt == 1:
            self.write_id = failure.details["next_write_id"]
            self.attempt = 2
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


class IdempotentWrite(Write):
    """A write without an ID, which has the same effect if it is repeated."""

    def __init__(self) -> None:
        super().__init__(None)

    def record_failure(self, failure: Failure) -> bool:
        failure.retryable |= failure.code == "outcome_unknown"
        return super().record_failure(failure)

    def _new_id(self) -> None:
        return None


class UnrepeatableWrite(IdempotentWrite):
    """A write without an ID, which is retried only while no attempt can have taken effect."""

    def record_failure(self, failure: Failure) -> bool:
        return super().record_failure(failure) and not self._may_apply


class LongWrite(IdempotentWrite):
    """A change of many items or of a table, in several requests without an ID.

    It is not retried after a lost reply. A hung node could run that attempt after the call has reported success, and
    delete newer items.
    """

    _has_changes = False

    def record_success(self) -> None:
        self._failure = Failure("the request was not sent")

    def record_changes(self) -> None:
        """Records that a request has deleted or discarded values."""
        self._has_changes = True

    def _classify(self, failure: Failure) -> Error:
        if not self._has_changes:
            return super()._classify(failure)
        message = f"the operation has removed some values, but is not finished; repeat it: {failure.message}"
        return Indeterminate(message)._with(write_id=None)

    def record_failure(self, failure: Failure) -> bool:
        # The cause of `outcome_unknown` can be a concurrent change of the settings, which a retry would override.
        is_repeatable = failure.code not in (None, "outcome_unknown") or failure.no_effect
        return super().record_failure(failure) and is_repeatable


class CasWrite(Write):
    """A write to a `.cas` table. The item records its outcome, so a failed condition is final for all attempts."""

    _RULED_OUT = NEVER_PROPOSED

    def __init__(self, write_id: str | None, transport: Transport) -> None:
        self._transport = transport
        self._owns_id = write_id is None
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


def _parse_retry_after(text: str) -> float:
    try:
        return int(text) if text.isdigit() else max(0, parsedate_to_datetime(text).timestamp() - time.time())
    except ValueError:
        return 0
