"""AWS Signature Version 4."""

import hashlib
import hmac
import time
from typing import NamedTuple

ALGORITHM = "AWS4-HMAC-SHA256"


def timestamp() -> str:
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())


class Signer(NamedTuple):
    access_key: str
    secret_key: str
    service: str

    def scope(self, now: str) -> str:
        return f"{now[:8]}/us-east-1/{self.service}/aws4_request"

    def signature(self, now: str, text: str) -> str:
        digest = f"AWS4{self.secret_key}".encode()
        for part in (*self.scope(now).split("/"), text):
            digest = hmac.digest(digest, part.encode(), "sha256")
        return digest.hex()

    def sign(self, method: str, target: str, headers: dict[str, str], body: bytes) -> dict[str, str]:
        """Returns `headers` with a signature. Their names must be in lower case, and include `host`.

        `target` must be percent-encoded as in a canonical request. The body of an S3 request is not signed.
        """
        now = timestamp()
        payload = "UNSIGNED-PAYLOAD" if self.service == "s3" else hashlib.sha256(body).hexdigest()
        headers = dict(sorted((headers | {"x-amz-content-sha256": payload, "x-amz-date": now}).items()))
        path, _, query = target.partition("?")
        parameters = sorted(parameter.partition("=") for parameter in query.split("&") if parameter)
        query = "&".join(f"{name}={value}" for name, _, value in parameters)
        names = ";".join(headers)
        lines = [method, path, query, *(f"{name}:{value}" for name, value in headers.items()), "", names, payload]
        digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()
        signature = self.signature(now, "\n".join([ALGORITHM, now, self.scope(now), digest]))
        fields = f"Credential={self.access_key}/{self.scope(now)}, SignedHeaders={names}, Signature={signature}"
        return headers | {"authorization": f"{ALGORITHM} {fields}"}
