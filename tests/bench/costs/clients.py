"""Clients that send each request once, to the nodes in turn, and fail unless it succeeds."""

import base64
import hashlib
import http.client
import itertools
import json
import select
from collections.abc import Iterable
from typing import Any, NamedTuple
from urllib.parse import urlencode
from xml.etree import ElementTree

from sites.sigv4 import Signer

from .rows import CheckFailed, expect

TIMEOUT_SECONDS = 60
FORM_TYPE = "multipart/form-data"

type Headers = dict[str, str]
type Json = dict[str, Any]


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    def texts(self, path: str) -> list[str]:
        """Returns the texts of the XML elements with this path below the root, in any namespace."""
        path = "/".join(f"{{*}}{name}" for name in path.split("/"))
        return [element.text or "" for element in ElementTree.fromstring(self.body).iterfind(path)]


class Client:
    """The connections to one API. A subclass provides `authenticate`. Threads can share a client."""

    def __init__(self, addresses: Iterable[str]) -> None:
        self.idle: dict[str, list[http.client.HTTPConnection]] = {address: [] for address in addresses}
        self.addresses = itertools.cycle(self.idle)

    def authenticate(self, method: str, target: str, headers: Headers, body: bytes) -> Headers:
        raise NotImplementedError

    def close(self) -> None:
        for connection in itertools.chain(*self.idle.values()):
            connection.close()

    def connect(self, address: str) -> http.client.HTTPConnection:
        try:
            connection = self.idle[address].pop()
        except IndexError:
            return http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
        # An idle connection is readable if the server has closed it. The next request then opens another.
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()
        return connection

    def exchange(self, method: str, target: str, body: bytes, headers: Headers) -> Response:
        address = next(self.addresses)
        connection = self.connect(address)
        connection.request(method, target, body, self.authenticate(method, target, {"host": address} | headers, body))
        reply = connection.getresponse()
        response = Response(reply.status, reply.headers, reply.read())
        self.idle[address].append(connection)
        return response

    def send(self, method: str, target: str, body: bytes = b"", headers: Headers | None = None) -> Response:
        response = self.exchange(method, target, body, headers or {})
        if not self.is_success(method, response):
            raise CheckFailed(f"{method} {target} failed with status {response.status}: {response.body[:500]!r}")
        return response

    def is_success(self, method: str, response: Response) -> bool:
        return 200 <= response.status < 300


class HttpClient(Client):
    def __init__(self, addresses: Iterable[str], token: str) -> None:
        super().__init__(addresses)
        self.token = token

    def authenticate(self, method: str, target: str, headers: Headers, body: bytes) -> Headers:
        return headers | {"authorization": f"Bearer {self.token}"}

    def json(self, method: str, target: str, document: object = None) -> Any:
        return self.send(method, target, b"" if document is None else json.dumps(document).encode()).json()


class AwsClient(Client):
    def __init__(self, addresses: Iterable[str], credentials: dict[str, str], service: str) -> None:
        super().__init__(addresses)
        self.service = service
        self.use(credentials)

    def use(self, credentials: dict[str, str]) -> None:
        """Signs the following requests with other credentials."""
        self.signer = Signer(credentials["AWS_ACCESS_KEY_ID"], credentials["AWS_SECRET_ACCESS_KEY"], self.service)
        self.session_token = credentials.get("AWS_SESSION_TOKEN")

    def authenticate(self, method: str, target: str, headers: Headers, body: bytes) -> Headers:
        if self.session_token:
            headers = headers | {"x-amz-security-token": self.session_token}
        return self.signer.sign(method, target, headers, body)


class S3Client(AwsClient):
    def authenticate(self, method: str, target: str, headers: Headers, body: bytes) -> Headers:
        # A form has its signature in its fields.
        if headers.get("content-type", "").startswith(FORM_TYPE):
            return headers
        return super().authenticate(method, target, headers, body)

    def is_success(self, method: str, response: Response) -> bool:
        # A copy, a completion and each entry of `DeleteObjects` can fail with status 200.
        return super().is_success(method, response) and (method == "GET" or b"<Error" not in response.body)

    def send_document(self, method: str, target: str, document: str) -> Response:
        digest = base64.b64encode(hashlib.md5(document.encode()).digest()).decode()
        return self.send(method, target, document.encode(), {"content-md5": digest})

    def get_error(self, target: str, code: str) -> None:
        """Sends a read whose right answer is the error with this code."""
        expect(self.exchange("GET", target, b"", {}).texts("Code"), [code])


class StsClient(AwsClient):
    def call(self, operation: str, /, **parameters: str) -> Response:
        body = urlencode({"Action": operation, "Version": "2011-06-15"} | parameters).encode()
        return self.send("POST", "/", body, {"content-type": "application/x-www-form-urlencoded"})

    def start_session(self, operation: str, /, **parameters: str) -> dict[str, str]:
        """Returns the credentials of a new session as environment variables."""
        response = self.call(operation, **parameters)
        names = ("AccessKeyId", "SecretAccessKey", "SessionToken")
        [key_id], [secret], [token] = (response.texts(f"{operation}Result/Credentials/{name}") for name in names)
        return {"AWS_ACCESS_KEY_ID": key_id, "AWS_SECRET_ACCESS_KEY": secret, "AWS_SESSION_TOKEN": token}


class DynamoDbClient(AwsClient):
    STREAM_OPERATIONS = ("DescribeStream", "GetRecords", "GetShardIterator", "ListStreams")

    def call(self, operation: str, /, **request: object) -> Json:
        service = "DynamoDBStreams" if operation in self.STREAM_OPERATIONS else "DynamoDB"
        headers = {"content-type": "application/x-amz-json-1.0", "x-amz-target": f"{service}_20120810.{operation}"}
        body = self.send("POST", "/", json.dumps(request).encode(), headers).body
        # Some operations have no response document.
        reply: Json = json.loads(body or b"{}")
        expect(reply.get("UnprocessedItems") or reply.get("UnprocessedKeys") or {}, {})
        return reply
