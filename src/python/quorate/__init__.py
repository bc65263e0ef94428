"""Client for Quorate, a leaderless replicated key-value store. Start with `Client` or `AsyncClient`."""

from ._batch import AsyncBatch, Pending
from ._blocking import Batch, Client, Lock, Record, Row, Set, Table, Watch
from ._client import AsyncClient
from ._endpoint import Listing
from ._errors import (
    AccessDenied,
    BatchError,
    ConditionFailed,
    CursorExpired,
    Error,
    Indeterminate,
    LockBusy,
    LockLost,
    NotApplied,
    Rejected,
    Siblings,
    Unavailable,
)
from ._lock import AsyncLock
from ._models import AsyncRecord, AsyncRow, AsyncSet, Cell, Cursor
from ._table import AsyncTable
from ._values import NEVER, Deletion, Item, Resolution, TableInfo, TableSettings, WriteResult
from ._watch import AsyncWatch, Change, Checkpoint

__version__ = "0.5.0"

__all__ = [
    "AccessDenied", "AsyncBatch", "AsyncClient", "AsyncLock", "AsyncRecord", "AsyncRow", "AsyncSet", "AsyncTable",
    "AsyncWatch", "Batch", "BatchError", "Cell", "Change", "Checkpoint", "Client", "ConditionFailed", "Cursor",
    "CursorExpired", "Deletion", "Error", "Indeterminate", "Item", "Listing", "Lock", "LockBusy", "LockLost", "NEVER",
    "NotApplied", "Pending", "Record", "Rejected", "Resolution", "Row", "Set", "Siblings", "Table", "TableInfo",
    "TableSettings", "Unavailable", "Watch", "WriteResult",
]  # fmt: skip
