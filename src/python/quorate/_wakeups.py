"""Wake-ups for the waiter of a lock, from a watch of its item.

The waiter learns the queue only from its own reads and writes. It checks the watch against the revisions that it
learns, and polls the item unless both agree.
"""

import math
import time

from ._credentials import LOG
from ._errors import Error
from ._runtime import Runtime
from ._watch import LAG_MAX, AsyncWatch, Checkpoint

# The seconds without a checkpoint after which a watch counts as stalled. A node sends one every second.
CHECKPOINT_AGE_MAX = 2.5
# A watch also delivers the longer keys with the same prefix. It is given up if their changes exceed this number plus
# one per second, because polling is then cheaper.
OTHER_CHANGES_MAX = 32


class Wakeups:
    """A watch that a thread or task reads for one waiter. Once it has ended, the waiter polls."""

    def __init__(self, runtime: Runtime, watch: AsyncWatch, key: bytes) -> None:
        self._runtime = runtime
        self._watch = watch
        self._key = key
        # The background task sets these three, and then the event.
        self.ended_at = math.inf
        self._reported = 0
        self._live_until: float | None = None
        self._event = runtime.event()
        # The last reported revision for which the waiter was woken, or `None` until it was woken for the watch's start.
        self._woken_for: int | None = None
        # The revision that the waiter has read after the watch's start.
        self._first: int | None = None
        self._task = runtime.spawn(self._follow(), "quorate-lock-watch")

    async def wait(self, known: int, read_at: float, end: float) -> bool:
        """Waits until the item may have changed from revision `known`, and returns true. The caller must then read it.

        That is at `read_at` unless the watch agrees with `known`. Returns false if it has shown no change until `end`.
        """
        if self._first is None and self._woken_for is not None:
            self._first = known
        while True:
            event = self._event = self._runtime.event()
            now, reported, live_until = time.monotonic(), self._reported, self._live_until
            if live_until is not None and (self._woken_for is None or reported > max(known, self._woken_for)):
                self._woken_for = reported
                return True
            wake_at, agrees = read_at, False
            if live_until is not None and now < live_until and known in (self._first, reported):
                wake_at, agrees = min(end, live_until), True
            if now >= wake_at:
                return not agrees
            await event.wait(wake_at - now)

    async def close(self) -> None:
        await self._watch.close()
        await self._task.cancel()

    async def _follow(self) -> None:
        started, other_changes = time.monotonic(), 0
        try:
            async for event in self._watch:
                if isinstance(event, Checkpoint):
                    lags = event.lag > LAG_MAX
                    self._live_until = -math.inf if lags else time.monotonic() + CHECKPOINT_AGE_MAX
                elif (event.key, event.sort) == (self._key, b""):
                    self._reported = max(self._reported, event.item.revision or 0)
                elif (other_changes := other_changes + 1) > OTHER_CHANGES_MAX + time.monotonic() - started:
                    break
                self._event.set()
        except Error as error:
            LOG.debug("failed to watch the lock %r, so its waiter polls: %s", self._key, error)
        finally:
            self.ended_at = time.monotonic()
            self._live_until = -math.inf
            self._event.set()
            await self._watch.close()
