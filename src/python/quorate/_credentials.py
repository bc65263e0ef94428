"""Tokens and certificates, which are read again while the client runs."""

import inspect
import logging
import math
import os
import re
import ssl
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

type FilePath = str | os.PathLike[str]
type Token = str | Callable[[], str | Awaitable[str]]

LOG = logging.getLogger("quorate")

# The seconds between two reloads, unless a node refuses the credentials. A reload reads a few small files.
RELOAD_INTERVAL = 1


@dataclass(frozen=True, repr=False)
class Credentials:
    """The credentials of one attempt."""

    token: str | None
    tls: ssl.SSLContext | None


@dataclass(frozen=True)
class TlsFiles:
    """The paths of the TLS files. Without `ca`, the system's certificates apply."""

    ca: Path | None
    certificate: Path | None
    key: Path | None

    def read(self) -> list[bytes]:
        return [path.read_bytes() for path in (self.ca, self.certificate, self.key) if path is not None]

    def load(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.ca)
        if self.certificate is not None:
            context.load_cert_chain(self.certificate, self.key)
        return context


class CredentialSource:
    """The origin of a client's credentials. It keeps the last valid ones while, say, a file is being replaced."""

    def __init__(self, token: Token | None, token_file: Path | None, files: TlsFiles | None) -> None:
        self._token_function = token if callable(token) else None
        if token_file is not None:
            if token is not None:
                raise ValueError("cannot use both token and token_file; pass only one")
            self._token_function = lambda: _read_token(token_file)
            token = _read_token(token_file)
        self._token = None if token is None or callable(token) else _validate_token(token)
        self._files = files
        self._contents = files.read() if files else []
        self.tls = files.load() if files else None
        self.latest = Credentials(self._token, self.tls)
        self._reload_at = -math.inf

    async def current(self) -> Credentials:
        return self.latest if time.monotonic() < self._reload_at else await self.reload()

    async def reload(self) -> Credentials:
        """Reads the credentials. Raises the error of the token function if that has never returned a valid token."""
        if self._token is None and self._token_function is not None:
            await self._reload_token()
        else:
            # Other requests continue with the old credentials meanwhile.
            self._reload_at = time.monotonic() + RELOAD_INTERVAL
            try:
                await self._reload_token()
            except Exception as error:
                LOG.warning("failed to reload the token, so the previous one stays in use: %s", error)
        try:
            if self._files is not None and (contents := self._files.read()) != self._contents:
                self.tls = self._files.load()
                self._contents = contents
        except OSError as error:
            LOG.warning("failed to reload %s, so the previous certificates stay in use: %s", self._files, error)
        self.latest = Credentials(self._token, self.tls)
        self._reload_at = time.monotonic() + RELOAD_INTERVAL
        return self.latest

    async def _reload_token(self) -> None:
        if self._token_function is not None:
            token = self._token_function()
            self._token = _validate_token(await token if inspect.isawaitable(token) else token)


def _read_token(path: Path) -> str:
    # A decoding error would hold the file's contents.
    return path.read_text(encoding="utf-8-sig", errors="replace").strip()


def _validate_token(token: str) -> str:
    # The HTTP library's error for an invalid header would quote the token.
    if not re.fullmatch(r"[!-~]+", token):
        raise ValueError("invalid token; it must be one word of printable ASCII, in UTF-8 if it is in a file")
    return token
