"""The client and its configuration."""

import math
import os
import re
import ssl
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Self, TypeAlias

from ._batch import Batch
from ._endpoint import Endpoint
from ._table import Table
from ._transport import Transport
from ._values import Duration, to_seconds

FilePath: TypeAlias = str | os.PathLike[str]

DEFAULT_TIMEOUT = 10
PROFILE_KEYS = {"nodes", "certificate", "key", "ca", "read_quorum", "write_quorum", "timeout", "http"}


class Client:
    """A client for one cluster. It connects on demand, and can be shared by threads and inherited across `fork`.

    Args:
        urls: The base URLs of one or more nodes.
        token: A bearer token.
        ca: A file with the CA certificate for `https` URLs. Defaults to the system's certificates.
        certificate: A file with a client certificate for `https` URLs, as an alternative to `token`.
        key: A file with the private key of `certificate`.
        timeout: The time limit of each call, or each page of an iterator, including retries.
        mark_attempts: Whether to tell nodes which attempt of a write is the first. Pass `False` if a proxy may send
            a request again. Every write then counts as a retry.
    """

    def __init__(
        self,
        urls: str | Iterable[str],
        *,
        token: str | None = None,
        ca: FilePath | None = None,
        certificate: FilePath | None = None,
        key: FilePath | None = None,
        timeout: Duration = DEFAULT_TIMEOUT,
        mark_attempts: bool = True,
    ) -> None:
        if key is not None and certificate is None:
            raise ValueError("cannot use a key without its certificate; pass both")
        tls = None
        if ca is not None or certificate is not None:
            tls = ssl.create_default_context(cafile=ca)
            if certificate is not None:
                tls.load_cert_chain(certificate, key)
        self._transport = Transport([urls] if isinstance(urls, str) else list(urls), tls, token, mark_attempts)
        self._timeout = _validate_timeout(timeout)
        self._r: int | None = None
        self._w: int | None = None

    @classmethod
    def from_profile(cls, path: FilePath, *, token: str | None = None, mark_attempts: bool = True) -> Self:
        """Creates a client from the `http` URLs, credentials, quorums and timeout of a client profile."""
        path = Path(path)
        profile = tomllib.loads(path.read_text(encoding="utf-8"))
        if unknown := profile.keys() - PROFILE_KEYS:
            raise ValueError(f"{path} has unknown keys {sorted(unknown)}; use {sorted(PROFILE_KEYS)}")
        if not profile.get("http"):
            raise ValueError(f'{path} has no URLs; add a line such as http = ["https://n1:7443"]')
        files = {name: path.parent / profile[name] for name in ("ca", "certificate", "key") if name in profile}
        urls = [profile["http"]] if isinstance(profile["http"], str) else profile["http"]
        if all(url.startswith("http://") for url in urls):
            # The profile's certificates are then only for its QUIC addresses.
            files = {}
        timeout = _parse_duration(str(profile["timeout"])) if "timeout" in profile else DEFAULT_TIMEOUT
        client = cls(urls, token=token, timeout=timeout, mark_attempts=mark_attempts, **files)
        client._r, client._w = profile.get("read_quorum"), profile.get("write_quorum")
        return client

    def table(
        self,
        name: str,
        *,
        r: int | None = None,
        w: int | None = None,
        strict: bool = False,
        timeout: Duration | None = None,
    ) -> Table:
        """Returns a handle for a table, without contacting the cluster.

        Its requests use the read quorum `r` and the write quorum `w`. With `strict`, only owners count toward them.
        A table whose name ends in `.cas` is linearizable: it is always strict, and rejects `r` and `w`.
        """
        quorum = None
        if not name.endswith(".cas"):
            r, w = self._r if r is None else r, self._w if w is None else w
            quorum = "strict" if strict else None
        seconds = self._timeout if timeout is None else _validate_timeout(timeout)
        return Table(Endpoint(self._transport, name, seconds, {"r": r, "quorum": quorum}, {"w": w, "quorum": quorum}))

    def batch(self) -> Batch:
        """Returns a context manager that sends several operations in one request, with the client's timeout."""
        return Batch(self._transport, self._timeout)

    def close(self) -> None:
        """Closes the idle connections. A later request opens a new one."""
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<quorate.Client {[node.url for node in self._transport.nodes]}>"


def _validate_timeout(timeout: Duration) -> float:
    if not 0 < (seconds := to_seconds(timeout)) < math.inf:
        raise ValueError(f"invalid timeout {timeout!r}; use a positive, finite number of seconds")
    return seconds


def _parse_duration(text: str) -> float:
    part, units = r"(\d+(?:\.\d+)?) *(ms|s|m) *", {"ms": 0.001, "s": 1, "m": 60}
    if not re.fullmatch(f"(?:{part})+", text):
        raise ValueError(f'invalid timeout {text!r}; use the units ms, s or m, as in "500ms"')
    return sum(float(number) * units[unit] for number, unit in re.findall(part, text))
