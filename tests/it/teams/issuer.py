"""A mock of an OIDC issuer: keys that sign tokens, and an HTTPS server on loopback."""

import base64
import http.server
import json
import os
import ssl
import subprocess
import threading
import time


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*arguments, data=None):
    return subprocess.run(["openssl", *arguments], input=data, capture_output=True, check=True).stdout


class SigningKey:
    """A key in the file `NAME.pem`, which is created unless it exists. Its `kid` is the last part of `name`."""

    def __init__(self, name, algorithm="ES256"):
        self.id = os.path.basename(name)
        self.path = os.path.abspath(f"{name}.pem")
        self.algorithm = algorithm
        if not os.path.exists(self.path):
            kind = ["RSA"] if algorithm == "RS256" else ["EC", "-pkeyopt", "ec_paramgen_curve:P-256"]
            openssl("genpkey", "-out", self.path, "-algorithm", *kind)

    def jwk(self):
        if self.algorithm == "RS256":
            modulus = openssl("rsa", "-in", self.path, "-noout", "-modulus").decode().partition("=")[2]
            fields = {"kty": "RSA", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}
        else:
            point = openssl("pkey", "-in", self.path, "-pubout", "-outform", "DER")[-64:]
            fields = {"kty": "EC", "crv": "P-256", "x": encode(point[:32]), "y": encode(point[32:])}
        return fields | {"kid": self.id, "alg": self.algorithm, "use": "sig"}

    def sign(self, claims, **header):
        """Returns a JWT that is valid for an hour, unless `claims` has other times."""
        now = int(time.time())
        parts = [{"alg": self.algorithm, "kid": self.id} | header, {"iat": now, "nbf": now, "exp": now + 3600} | claims]
        message = ".".join(encode(json.dumps(part).encode()) for part in parts)
        signature = openssl("dgst", "-sha256", "-sign", self.path, data=message.encode())
        if self.algorithm == "ES256":
            # OpenSSL writes a DER sequence of two integers, and a JWT has 32 bytes of each.
            end = 4 + signature[3]
            signature = b"".join(int.from_bytes(part).to_bytes(32) for part in (signature[4:end], signature[end + 2 :]))
        return f"{message}.{encode(signature)}"


def key_set(*keys):
    return json.dumps({"keys": [key.jwk() for key in keys]})


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        status, headers, body = self.server.responses.get(self.path, (404, {}, ""))
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class IssuerServer(http.server.ThreadingHTTPServer):
    """Answers the paths in `responses` with a status, headers and a body, and records all paths in `requests`."""

    def __init__(self, cluster):
        super().__init__(("127.0.0.1", 0), Handler)
        cluster.run("cert --dir issuer ca")
        cluster.run("cert --dir issuer node web --host 127.0.0.1")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("issuer/web.crt", "issuer/web.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.ca = os.path.abspath("issuer/ca.crt")
        self.url = f"https://127.0.0.1:{self.server_port}"
        self.responses = {}
        self.requests = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """Ignores the error, because a node closes the connection when a response is too large."""
