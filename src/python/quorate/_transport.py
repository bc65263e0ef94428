"""The state that all requests of a client share."""

import os
import time
from collections import deque
from typing import NoReturn

from ._balancer import Balancer, Host
from ._credentials import CredentialSource
from ._runtime import Runtime


class Transport:
    """A client's runtime, nodes, credentials and source of write IDs."""

    def __init__(
        self,
        runtime: Runtime,
        hosts: list[Host],
        credentials: CredentialSource,
        *,
        marks_attempts: bool,
        discovers: bool,
    ) -> None:
        self.runtime = runtime
        self.credentials = credentials
        self.balancer = Balancer(hosts, runtime, credentials, discovers=discovers)
        self._marks_attempts = marks_attempts
        self._decided_ids: deque[str] = deque()
        self._pid = os.getpid()

    def __reduce__(self) -> NoReturn:
        # A copy would contain the token, and would generate the same write IDs.
        raise TypeError("cannot pickle or copy a client; create another one")

    def attempt_header(self, attempt: int) -> dict[str, str]:
        """Returns the header that numbers an attempt of a write, unless the client omits it."""
        return {"Quorate-Attempt": str(attempt)} if self._marks_attempts else {}

    def new_cas_id(self) -> str:
        """Returns a write ID for a `.cas` table: a sequence number that starts with the time, and a caller.

        An item keeps one receipt per recent caller, so reusing callers keeps a busy counter small.
        """
        # Unlike `os.register_at_fork`, this also covers servers that fork in C.
        if self._pid != os.getpid():
            self._decided_ids.clear()
            self._pid = os.getpid()
        now = time.time_ns() // 1_000_000 << 16
        try:
            last = self._decided_ids.pop()
        except IndexError:
            return f"{now:016x}{os.urandom(8).hex()}"
        return f"{max(now, int(last[:16], 16) + 1):016x}{last[16:]}"

    def release_cas_id(self, write_id: str) -> None:
        """Allows the caller of a decided write to be used again, which will replace that write's receipt."""
        self._decided_ids.append(write_id)
