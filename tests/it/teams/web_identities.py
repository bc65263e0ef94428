"""Exchanges OIDC tokens for sessions. Every issuer is a path of the mock, which would thus see any discovery."""

import concurrent.futures
import json
import os
import pathlib
import socket
import time
import unittest.mock

import boto3
from issuer import IssuerServer, SigningKey, encode, key_set

from cluster import REGION, Cluster, Key, error_code, policy, refused, role, statement, table

SUBJECT = "system:serviceaccount:data:etl"
OBJECT = {"Bucket": "lake", "Key": "raw/a"}
INVALID = "InvalidIdentityToken"


def add_issuer(name, source):
    cluster.run(f"access issuer add {mock.url}/{name} {source}")


def trust(name, subject=SUBJECT):
    """Returns the ID of a new trust rule."""
    line = f"access trust add etl --issuer {mock.url}/{name} --audience quorate --subject {subject} --json"
    return json.loads(cluster.run(line))["id"]


def store_keys(name, *keys):
    pathlib.Path("keys.json").write_text(key_set(*keys))
    add_issuer(name, "--jwks-file keys.json")


def token(key, name, header=None, **claims):
    text = key.sign({"iss": f"{mock.url}/{name}", "aud": ["quorate"], "sub": SUBJECT} | claims, **header or {})
    cluster.secrets.add(text)
    return text


def exchange(text, principal="etl", **more):
    """Returns a session. boto3 does not sign this request."""
    request = {"RoleArn": role(principal), "RoleSessionName": "test", "WebIdentityToken": text, **more}
    return cluster.session_of(cluster.client("sts", Key("unused", "unused")).assume_role_with_web_identity(**request))


def read(session):
    return error_code(cluster.client("s3", session).get_object, **OBJECT)


def check_environment_variables(text, rule):
    pathlib.Path("token").write_text(text + "\n")
    variables = {
        "AWS_ENDPOINT_URL": cluster.url("s3"),
        "AWS_ENDPOINT_URL_DYNAMODB": cluster.url("dynamodb"),
        "AWS_DEFAULT_REGION": REGION,
        "AWS_ROLE_ARN": role("etl"),
        "AWS_WEB_IDENTITY_TOKEN_FILE": "token",
    }
    with unittest.mock.patch.dict(os.environ, variables):
        sdk = boto3.Session()
        s3 = sdk.client("s3")
        s3.put_object(**OBJECT, Body=b"from a pod")
        refused("AccessDenied", s3.put_object, Bucket="lake", Key="raw-private/a")
        sdk.client("dynamodb").put_item(TableName="orders", Item={"id": {"S": "a"}})
        assert ":assumed-role/etl/" in sdk.client("sts").get_caller_identity()["Arn"]
        credentials = sdk.get_credentials()
        assert credentials.method == "assume-role-with-web-identity"
        cluster.secrets |= {credentials.secret_key, credentials.token}
    for operation in "AssumeRoleWithWebIdentity", "PutObject", "PutItem":
        line = cluster.access_log(0, operation=operation, principal="client etl", parent=rule, subject=SUBJECT)
        assert line["session"].startswith("botocore-session-"), line


def check_bad_tokens(key, unknown):
    valid = token(key, "stored")
    header, claims, signature = valid.split(".")
    other_claims = token(key, "stored", jti="other").split(".")[1]
    for code, text in [
        ("ExpiredTokenException", token(key, "stored", exp=int(time.time()) - 600)),
        ("AccessDenied", token(key, "stored", sub="system:serviceaccount:data:etl2")),
        (INVALID, token(key, "stored", nbf=int(time.time()) + 600)),
        (INVALID, token(key, "stored", aud="other")),
        (INVALID, token(key, "stored", padding="x" * (16 << 10))),
        (INVALID, token(key, "stored", {"alg": "HS256"})),
        (INVALID, token(key, "unknown")),
        (INVALID, token(unknown, "stored")),
        (INVALID, token(unknown, "stored", {"kid": key.id})),
        (INVALID, f"{header}.{other_claims}.{signature}"),
        (INVALID, f"{encode(json.dumps({'alg': 'none'}).encode())}.{claims}."),
        (INVALID, valid[:-10]),
    ]:
        assert text[-20:] not in refused(code, exchange, text=text)
    refused("AccessDenied", exchange, text=valid, principal="owner")


def check_chaining(text):
    """Returns the session that a catalog vends for one table. Its parent is the trust rule."""
    narrow = policy(statement("Allow", "s3:GetObject", "lake/raw/a"))
    chained = cluster.assume(exchange(text), "etl", narrow)
    for session in chained, exchange(text, Policy=narrow):
        assert read(session) is None
        refused("AccessDenied", cluster.client("s3", session).get_object, Bucket="lake", Key="raw/b")
        refused("AccessDenied", cluster.assume, key=session, principal="etl")
    return chained


def check_stored_keys(first, second):
    store_keys("stored", first)
    rule = trust("stored")
    text = token(first, "stored")
    check_environment_variables(text, rule)
    check_bad_tokens(first, second)
    sessions = [exchange(text), check_chaining(text)]

    store_keys("stored", second)
    refused(INVALID, exchange, text=text)
    text = token(second, "stored")
    sessions.append(exchange(text))
    assert [read(session) for session in sessions] == [None] * 3

    trust("stored", "system:serviceaccount:web:*")
    other_text = token(second, "stored", sub="system:serviceaccount:web:shop")
    other = exchange(other_text)
    cluster.run(f"access trust revoke {rule}")
    assert [read(session) for session in [*sessions, other]] == ["InvalidToken"] * 3 + [None]
    refused("AccessDenied", exchange, text=text)

    cluster.run(f"access issuer revoke {mock.url}/stored")
    assert read(other) == "InvalidToken"
    refused(INVALID, exchange, text=other_text)
    # The rules were revoked with the issuer, so they do not return with it.
    store_keys("stored", second)
    assert read(other) == "InvalidToken"
    refused(INVALID, exchange, text=other_text)
    assert mock.requests == []


def check_fetched_keys(key, unknown):
    mock.responses["/fetched/keys"] = (200, {}, key_set(key))
    mock.responses["/named-by-a-token"] = (200, {}, key_set(unknown))
    add_issuer("fetched", f"--jwks-url {mock.url}/fetched/keys --jwks-ca {mock.ca}")
    trust("fetched")
    texts = [token(key, "fetched", jti=str(number)) for number in range(10)]
    pointers = {"jku": f"{mock.url}/named-by-a-token", "x5u": f"{mock.url}/named-by-a-token", "jwk": unknown.jwk()}
    started = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(5) as pool:
        assert read(list(pool.map(exchange, texts))[-1]) is None
    assert mock.requests == ["/fetched/keys"]
    for name, pointer in pointers.items():
        refused(INVALID, exchange, text=token(unknown, "fetched", {name: pointer}))
    # A token with an unknown key causes at most one download per minute.
    assert set(mock.requests) == {"/fetched/keys"} and len(mock.requests) <= 1 + (time.monotonic() - started) // 60


def check_failed_fetches(key):
    mock.responses["/redirect"] = (302, {"Location": f"{mock.url}/fetched/keys"}, "")
    mock.responses["/oversized"] = (200, {}, key_set(key) + " " * (256 << 10))
    # This socket refuses connections, and keeps any other program from taking its port.
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        for name, source, requests in [
            ("redirect", f"{mock.url}/redirect --jwks-ca {mock.ca}", ["/redirect"]),
            ("oversized", f"{mock.url}/oversized --jwks-ca {mock.ca}", ["/oversized"]),
            ("untrusted", f"{mock.url}/fetched/keys --jwks-ca certs/ca.crt", []),
            ("down", f"https://127.0.0.1:{down.getsockname()[1]}/keys --jwks-ca {mock.ca}", []),
        ]:
            mock.requests.clear()
            add_issuer(name, f"--jwks-url {source}")
            trust(name)
            refused("IDPCommunicationError", exchange, text=token(key, name))
            assert mock.requests == requests, (name, mock.requests)


with Cluster(network=172) as cluster:
    cluster.create()
    mock = IssuerServer(cluster)
    owner = cluster.add_key("owner", "admin bucket:* dynamodb:*")
    cluster.client("s3", owner).create_bucket(Bucket="lake")
    cluster.client("dynamodb", owner).create_table(**table("orders"))
    cluster.run("access grant etl write bucket:lake/raw/* dynamodb:orders")
    rsa, elliptic = SigningKey("rsa", "RS256"), SigningKey("elliptic")
    check_stored_keys(rsa, elliptic)
    check_fetched_keys(elliptic, rsa)
    check_failed_fetches(elliptic)
