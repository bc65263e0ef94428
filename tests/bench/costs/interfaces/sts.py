"""The rows of STS."""

import base64
import json
import re
import time
from functools import cache, partial

from ..rows import REPOSITORY, Call, Interface, Size, expect
from ..stores import QuorateStore

PRINCIPAL = "ycsb"
CLAIMS = {"iss": "https://issuer.example", "aud": "quorate", "sub": "system:serviceaccount:data:etl"}


def operations() -> list[str]:
    return re.findall(r'=> "sts (\w+)"', (REPOSITORY / "src/api/sts/operations.rs").read_text())


STS = Interface[QuorateStore]("sts", operations)


def policy(folders: list[str]) -> str:
    """Returns a session policy that allows reads and writes in folders, each of the form `BUCKET/PREFIX/`."""
    resources = [f"arn:aws:s3:::{folder}*" for folder in folders]
    statement = {"Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": resources}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def base64_url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


@cache
def trusted_token(store: QuorateStore) -> str:
    """Adds an issuer and a trust rule, and returns a token that is signed with RS256, as those of Kubernetes are."""
    openssl = partial(store.cluster.run, "openssl")
    openssl("genrsa", "-out", "issuer.key", "2048")
    modulus = bytes.fromhex(openssl("rsa", "-in", "issuer.key", "-noout", "-modulus").removeprefix("Modulus="))
    key = {"kty": "RSA", "kid": "only", "n": base64_url(modulus), "e": "AQAB"}
    (store.directory / "keys.json").write_text(json.dumps({"keys": [key]}))
    store.command("access issuer add {iss} --jwks-file=keys.json".format_map(CLAIMS))
    store.command("access trust add {} --issuer={iss} --audience={aud} --subject={sub}".format(PRINCIPAL, **CLAIMS))

    parts = ({"alg": "RS256", "kid": "only"}, {**CLAIMS, "exp": int(time.time()) + 3600})
    signed = ".".join(base64_url(json.dumps(part).encode()) for part in parts)
    (store.directory / "signed").write_text(signed)
    openssl("dgst", "-sha256", "-sign", "issuer.key", "-out", "signature", "signed")
    return f"{signed}.{base64_url((store.directory / 'signature').read_bytes())}"


@STS.row("GetCallerIdentity")
def get_caller_identity(store: QuorateStore, _: int) -> Call:
    return lambda: expect(store.sts.call("GetCallerIdentity").texts("GetCallerIdentityResult/UserId"), [PRINCIPAL])


@STS.row("AssumeRole")
def assume_role(store: QuorateStore, _: int) -> Call:
    return partial(store.sts.start_session, "AssumeRole")


@STS.row("AssumeRole, with a policy", Size(5, "folders"))
def assume_role_with_policy(store: QuorateStore, size: int) -> Call:
    document = policy([f"lake/table{number}/" for number in range(size)])
    return partial(store.sts.start_session, "AssumeRole", Policy=document)


@STS.row("AssumeRoleWithWebIdentity")
def assume_web_identity(store: QuorateStore, _: int) -> Call:
    return partial(store.sts.start_session, "AssumeRoleWithWebIdentity", WebIdentityToken=trusted_token(store))
