"""Exceptions. Details are attributes instead of constructor arguments, so that every exception can be pickled."""

from typing import Self

from ._text import single_line
lazy from ._values import Item, PreparedUpdate


class Error(Exception):
    """The base class of this package's exceptions. If a node has replied, `str(error)` has its message."""

    code: str | None = None
    """The node's error code, such as `quorum_not_met`."""
    retry_after: float = 0
    """The seconds for which the node asked the client to wait."""

    def __init__(self, message: str = "") -> None:
        super().__init__(single_line(message))

    def _with(self, **details: object) -> Self:
        vars(self).update(details)
        return self


class Indeterminate(Error):
    """The write may have taken effect, or still may.

    Do not send it as a new write. Repeat the call with `write_id`, or pass this error to `Table.update` as `resume`.
    """

    write_id: str | None = None
    """The ID of the write. A change of a table, and the deletion of a row or an entire key have none."""
    _update: PreparedUpdate | None = None

    @classmethod
    def find(cls, error: BaseException | None) -> Self | None:
        """Returns the write that a `CancelledError`, `TimeoutError` or `KeyboardInterrupt` has left undecided."""
        while error is not None and not isinstance(error, cls):
            error = error.__cause__
        return error


class NotApplied(Error):
    """The request has had no effect and never will."""


class Unavailable(NotApplied):
    """The cluster was unreachable or overloaded, or lacked a quorum, until the timeout."""


class Rejected(NotApplied):
    """The request is invalid, and would fail again."""


class AccessDenied(Rejected):
    """The credentials are missing or invalid, or lack a grant."""


class CursorExpired(Rejected):
    """Changes since the cursor of a watch may be lost. Discard what you derived from it, and start with a snapshot."""


class ConditionFailed(NotApplied):
    """The state of an item in a `.cas` table did not allow the write."""

    outcome: str
    """`condition_failed`, `out_of_bounds`, `not_a_number` or `canceled`."""
    current: Item


class Siblings(Error):
    """`Item.value` was used on an item with several values."""

    item: Item


class BatchError(Error):
    """Some operations of a batch failed. The others have succeeded."""

    errors: dict[int, Error]
    """The errors by the position of their operation."""


class LockBusy(Error):
    """The lock was not granted within the wait limit, or its queue is full."""


class LockLost(Error):
    """The lock is not held by this process any longer, so it may have another holder."""
