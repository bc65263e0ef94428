"""The configuration of both clients, and the asynchronous one."""

import math
import re
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Self

from ._attempts import Attempts
from ._balancer import Host
from ._batch import AsyncBatch
from ._credentials import LOG, CredentialSource, FilePath, TlsFiles, Token
from ._endpoint import Endpoint, send
from ._request import Request, ResourcePath
from ._retry import Operation
from ._runtime import Runtime
from ._table import AsyncTable
from ._text import excerpt
from ._transport import Transport
from ._values import Duration, TableInfo, TableSettings, to_seconds

DEFAULT_TIMEOUT = 10
PROFILE_KEYS = {"nodes", "certificate", "key", "ca", "read_quorum", "write_quorum", "timeout", "http"}


class BaseClient:
    """The configuration of `Client` and `AsyncClient`."""

    def __init__(
        self,
        urls: str | Iterable[str],
        *,
        token: Token | None = None,
        token_file: FilePath | None = None,
        ca: FilePath | None = None,
        certificate: FilePath | None = None,
        key: FilePath | None = None,
        timeout: Duration = DEFAULT_TIMEOUT,
        mark_attempts: bool = True,
        discover: bool = True,
    ) -> None:
        """Creates a client for one cluster, which connects on demand.

        While it is in use, it reads its files and calls a token function once a second, and after a denial.

        Args:
            urls: The base URLs of one or more nodes. A name may have the addresses of several nodes.
            token: A bearer token, or a function that returns the current one without delay. An `AsyncClient` also
                accepts a coroutine function.
            token_file: A file with a bearer token, as an alternative to `token`.
            ca: A file with the CA certificate for `https` URLs. Defaults to the system's certificates.
            certificate: A file with a client certificate for `https` URLs, as an alternative to `token`.
            key: A file with the private key of `certificate`.
            timeout: The time limit of each call, including retries. It applies to each request of a call that takes
                several, such as an iterator or a large batch.
            mark_attempts: Whether to tell nodes which attempt of a write is the first. Pass `False` if a proxy may
                send a request again. Every write then counts as a retry.
            discover: Whether to learn the other members through an `https` URL, and to use them while all of `urls`
                fail. Pass `False` if requests must never bypass a proxy or leave a site.
        """
        runtime = self._new_runtime()
        hosts = [Host(url, runtime) for url in dict.fromkeys([urls] if isinstance(urls, str) else urls)]
        if not hosts:
            raise ValueError("no URL was given; pass that of at least one node")
        if key is not None and certificate is None:
            raise ValueError("cannot use a key without its certificate; pass both")
        for host in hosts:
            if (ca is not None or certificate is not None) and not host.is_encrypted:
                raise ValueError(f"cannot use a CA or certificate with {host.url}, which is unencrypted; use https")
            if (token is not None or token_file is not None) and not host.is_confidential:
                raise ValueError("cannot send a token unencrypted to another machine; use https")
        files = TlsFiles(_absolute(ca), _absolute(certificate), _absolute(key))
        needs_tls = any(host.is_encrypted for host in hosts)
        credentials = CredentialSource(token, _absolute(token_file), files if needs_tls else None)
        self._transport = Transport(runtime, hosts, credentials, marks_attempts=mark_attempts, discovers=discover)
        self._timeout = _validate_timeout(timeout)
        self._r: int | None = None
        self._w: int | None = None

    @classmethod
    def from_profile(
        cls,
        path: FilePath,
        *,
        token: Token | None = None,
        token_file: FilePath | None = None,
        mark_attempts: bool = True,
        discover: bool = True,
    ) -> Self:
        """Creates a client from the `http` URLs, credentials, quorums and timeout of a client profile."""
        path = Path(path)
        try:
            profile = tomllib.loads(path.read_text(encoding="utf-8-sig"))
        except UnicodeDecodeError:
            raise ValueError(f"{path} is not UTF-8 text; check the path, or save the file as UTF-8") from None
        if unknown := profile.keys() - PROFILE_KEYS:
            raise ValueError(f"{path} has unknown keys {excerpt(sorted(unknown))}; use {sorted(PROFILE_KEYS)}")
        if not profile.get("http"):
            raise ValueError(f'{path} has no URLs; add a line such as http = ["https://n1:7443"]')
        files = {name: path.parent / profile[name] for name in ("ca", "certificate", "key") if name in profile}
        urls = [profile["http"]] if isinstance(profile["http"], str) else profile["http"]
        if all(url.startswith("http://") for url in urls):
            # The profile's certificates are then only for its QUIC addresses.
            files = {}
        timeout = _parse_duration(str(profile["timeout"])) if "timeout" in profile else DEFAULT_TIMEOUT
        client = cls(
            urls,
            token=token,
            token_file=token_file,
            timeout=timeout,
            mark_attempts=mark_attempts,
            discover=discover,
            **files,
        )
        client._r = profile.get("read_quorum")
        client._w = profile.get("write_quorum")
        return client

    def __repr__(self) -> str:
        return f"<quorate.{type(self).__name__} {[host.url for host in self._transport.balancer.hosts]}>"

    def _new_runtime(self) -> Runtime:
        raise NotImplementedError

    def _table(self, name: str, r: int | None, w: int | None, timeout: Duration | None, *, strict: bool) -> AsyncTable:
        quorum = None
        if not name.endswith(".cas"):
            r = self._r if r is None else r
            w = self._w if w is None else w
            quorum = "strict" if strict else None
        seconds = self._timeout if timeout is None else _validate_timeout(timeout)
        reads = {"r": r, "quorum": quorum}
        return AsyncTable(Endpoint(self._transport, name, seconds, reads, {"w": w, "quorum": quorum}))

    async def _tables(self) -> dict[str, TableInfo]:
        request = Request("GET", ResourcePath("tables"), {})
        reply = (await send(Operation(), request, Attempts(self._transport, self._timeout))).json()
        if reply["missing_partitions"] or reply["other"]["items"]:
            message = "the list of tables omits %d unavailable partitions, and %d items of untracked tables"
            LOG.warning(message, reply["missing_partitions"], reply["other"]["items"])
        tables = reply["tables"].items()
        return {name: TableInfo(TableSettings._decode(it), it["items"], it["bytes"]) for name, it in tables}


class AsyncClient(BaseClient):
    """A client for asyncio, with the API of `Client`. The tasks of one event loop can share it. It needs aiohttp."""

    def table(
        self,
        name: str,
        *,
        r: int | None = None,
        w: int | None = None,
        strict: bool = False,
        timeout: Duration | None = None,
    ) -> AsyncTable:
        """Returns a handle for a table, like `Client.table`."""
        return self._table(name, r, w, timeout, strict=strict)

    async def tables(self) -> dict[str, TableInfo]:
        """Returns the readable tables that have items or settings, like `Client.tables`."""
        return await self._tables()

    def batch(self) -> AsyncBatch:
        """Returns an asynchronous context manager that sends several operations together."""
        return AsyncBatch(self._transport, self._timeout)

    async def close(self) -> None:
        """Closes the connections. A later request opens a new one. Call this before the event loop ends."""
        await self._transport.balancer.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _new_runtime(self) -> Runtime:
        from ._asyncio_runtime import AsyncioRuntime

        return AsyncioRuntime()


def _absolute(path: FilePath | None) -> Path | None:
    # The process may change its directory before a reload. Links stay unresolved, because a rotation replaces them.
    return None if path is None else Path(path).absolute()


def _validate_timeout(timeout: Duration) -> float:
    if not 0 < (seconds := to_seconds(timeout)) < math.inf:
        raise ValueError(f"invalid timeout {excerpt(timeout)}; use a positive, finite number of seconds")
    return seconds


def _parse_duration(text: str) -> float:
    part, units = r"(\d+(?:\.\d+)?) *(ms|s|m) *", {"ms": 0.001, "s": 1, "m": 60}
    if not re.fullmatch(f"(?:{part})+", text):
        raise ValueError(f'invalid timeout {excerpt(text)}; use the units ms, s or m, as in "500ms"')
    return sum(float(number) * units[unit] for number, unit in re.findall(part, text))
