"""A cache of a table's values that the change feed invalidates. See recipes.md#cache-invalidation.

python cache.py PROFILE TABLE    # prints the value of each key that you type
"""

import argparse
import sys
import threading
import time
from collections import OrderedDict
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import quorate

ENTRIES_MAX = 10_000
# The seconds by which the watch may be behind before the cache is bypassed. A healthy one states a lag of up to three,
# once a second.
STALENESS_MAX = 5
# The feed promises nothing for a write that failed but is visible, so no value is kept for longer than this.
AGE_MAX = timedelta(minutes=5)


@dataclass
class Entry:
    """A cached value. It is empty until its first read has returned."""

    value: bytes | None = None
    valid_until: datetime = datetime.min.replace(tzinfo=UTC)


class Cache:
    """A cache of the items without a sort key, for any number of threads. `table` must be strict."""

    def __init__(self, table: quorate.Table) -> None:
        self.hits = 0
        self._table = table
        self._mutex = threading.Lock()
        self._entries: OrderedDict[bytes, Entry] = OrderedDict()
        self._live_until = 0.0
        self._is_closed = False
        threading.Thread(target=self._follow, daemon=True).start()

    def get(self, key: bytes) -> bytes | None:
        """Returns the value of an item, or `None` if it is absent. Raises `quorate.Siblings` if it has several."""
        with self._mutex:
            entry = Entry()
            if time.monotonic() < self._live_until:
                entry = self._entries.setdefault(key, entry)
                self._entries.move_to_end(key)
                if len(self._entries) > ENTRIES_MAX:
                    self._entries.popitem(last=False)
            if datetime.now(UTC) < entry.valid_until:
                self.hits += 1
                return entry.value
        # The entry is in the cache before the read starts. A change during the read removes it, and the old value then
        # goes to an entry that no later call finds.
        item = self._table.get(key)
        limit = datetime.now(UTC) + AGE_MAX
        with self._mutex:
            entry.value = item.value
            entry.valid_until = min(item.expires_at or limit, limit)
        return item.value

    def close(self) -> None:
        """Ends the watch at its next event."""
        self._is_closed = True

    def _follow(self) -> None:
        while not self._is_closed:
            try:
                with self._table.watch() as watch:
                    for event in watch:
                        if self._is_closed:
                            break
                        with self._mutex:
                            if isinstance(event, quorate.Change):
                                self._entries.pop(event.key, None)
                            else:
                                self._live_until = time.monotonic() - event.lag + STALENESS_MAX
            except (quorate.CursorExpired, quorate.Unavailable) as error:
                print(f"flushing the cache: {error}", file=sys.stderr)
            finally:
                # The next watch starts from its own present, so any entry could miss its change.
                with self._mutex:
                    self._live_until = 0
                    self._entries.clear()
            time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="Prints the value of each key in the standard input.")
    parser.add_argument("profile")
    parser.add_argument("table")
    arguments = parser.parse_args()
    with quorate.Client.from_profile(arguments.profile) as db:
        cache = Cache(db.table(arguments.table, strict=True))
        for key in filter(None, map(str.strip, sys.stdin)):
            print(cache.get(key.encode()), f"({cache.hits} hits)", flush=True)
        cache.close()


if __name__ == "__main__":
    main()
