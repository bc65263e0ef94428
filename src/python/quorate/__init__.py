"""Client for Quorate, a leaderless replicated key-value store. Start with `Client`."""

from ._batch import Batch, Pending
from ._client import Client
from ._errors import (
    AccessDenied,
    BatchError,
    ConditionFailed,
    Error,
    Indeterminate,
    LockBusy,
    LockLost,
    NotApplied,
    Rejected,
    Siblings,
    Unavailable,
)
from ._lock import Lock
from ._models import Cell, Cursor, Record, Row, Set
from ._table import Table
from ._values import Item, Resolution, WriteResult

__version__ = "0.2.0"

__all__ = [
    "AccessDenied", "Batch", "BatchError", "Cell", "Client", "ConditionFailed", "Cursor", "Error", "Indeterminate",
    "Item", "Lock", "LockBusy", "LockLost", "NotApplied", "Pending", "Record", "Rejected", "Resolution", "Row", "Set",
    "Siblings", "Table", "Unavailable", "WriteResult",
]  # fmt: skip
