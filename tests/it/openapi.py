"""Schemathesis hook that applies the request constraints that OpenAPI cannot express (see openapi.rs)."""

import re

import schemathesis
from schemathesis.generation import GenerationMode

# The cluster's replication factor, which the static API description does not include.
REPLICAS = 3
# Minimum timeout. A generated timeout of a few milliseconds would make valid requests fail.
TIMEOUT_MS = 10_000
TIMEOUT_MS_MAX = 60_000


@schemathesis.hook
def before_load_schema(context, raw_schema):
    """Hides the parameters whose only valid values follow from the path. nginx.py covers them."""
    for methods in raw_schema["paths"].values():
        for operation in methods.values():
            parameters = operation["parameters"]
            parameters[:] = [it for it in parameters if it["name"] not in ("escaped", "quorate-target")]


@schemathesis.hook
def before_call(context, case, kwargs):
    query, headers = case.query or {}, case.headers or {}
    if str(query.get("timeout_ms", "")).isdigit() and 0 < int(query["timeout_ms"]) < TIMEOUT_MS:
        query["timeout_ms"] = TIMEOUT_MS
    tests_token = case.meta is not None and getattr(case.meta.phase.data, "parameter", None) == "Authorization"
    # A watch never ends, so each one is refused after its query was parsed. The unit tests validate the streams.
    if case.path.startswith("/v1/watch/") and not tests_token:
        case.headers = {**headers, "last-event-id": "invalid"}
        return
    if case.meta is None:
        return
    # Preconditions on other tables are refused before the token is checked, which would hide the expected 401.
    if tests_token and case.path.startswith("/v1/kv/"):
        case.path_parameters["table"] = "t.cas"
    if case.meta.generation.mode != GenerationMode.POSITIVE:
        return
    # A generated .cas table would reject most other parameters.
    if "table" in (case.path_parameters or {}):
        case.path_parameters["table"] = re.sub(r"\.cas$", "", case.path_parameters["table"]) or "t"
    # Few generated times are within ten years from now. A write has at most one expiry, and a touch needs one.
    is_touch = case.path.startswith("/v1/kv/") and case.method.upper() == "PATCH"
    if is_touch or "expires_at" in query:
        query.pop("expires_at", None)
        if "ttl_ms" not in query:
            query["expires_at"] = "never"
        case.query = query
    for name in ("r", "w"):
        if name in query:
            query[name] = min(int(query[name]), REPLICAS)
    # An attribute cannot be both set and removed.
    if case.path.startswith("/v1/record/") and case.method.upper() == "PATCH" and "remove" in case.body:
        case.body["remove"] = [name for name in case.body["remove"] if name not in case.body.get("set", {})]
    # A scan visits all partitions in turn, which is slow on a busy machine.
    if case.path.startswith(("/v1/keys/", "/v1/scan/", "/v1/rows/")):
        query["timeout_ms"] = TIMEOUT_MS_MAX
        # Bounds need an ordered table, and a column or a prefix of columns needs its family.
        if "from" in query or "until" in query:
            case.path_parameters["table"] = "t~4"
        if "column" in query or "columns" in query:
            query.setdefault("family", "f")
        if "column" in query:
            query.pop("columns", None)
        case.query = query
    # Cursors and contexts are valid only if a response issued them. range.rs and kv.rs cover them.
    query.pop("after", None)
    headers.pop("quorate-context", None)
    # Schemathesis generates these headers without regard to their pattern, which forbids an empty value.
    for name in ("if-match", "if-none-match"):
        if headers.get(name) == "":
            del headers[name]
    # Preconditions and counters need a linearizable table, which has no quorum options and needs recent write IDs.
    is_addition = case.path.startswith("/v1/kv/") and case.method.upper() == "POST"
    if is_addition or "if-match" in headers or "if-none-match" in headers:
        case.path_parameters["table"] = "t.cas"
        headers.pop("quorate-write-id", None)
        for name in ("r", "w", "quorum", "sibling", "resolve"):
            query.pop(name, None)
    # An attempt number needs a write ID, except in a batch.
    if "quorate-write-id" not in headers and case.path != "/v1/batch":
        headers.pop("quorate-attempt", None)
    # A kept expiry needs the context and the expiry of a read.
    headers.pop("quorate-keep-expiry", None)
    if is_addition:
        query.setdefault("add", 1)
        if "min" in query and "max" in query:
            query["min"], query["max"] = sorted(int(query[name]) for name in ("min", "max"))
        case.query = query
    # A timestamp requires a family with several versions, and not every well-formed date is valid.
    if "time" in query:
        query["versions"] = max(int(query.get("versions", 2)), 2)
        query["time"] = query["time"] if query["time"].isdigit() else "2026-11-25T10:00:04Z"
    # A prefix cannot be combined with bounds, and the upper bound must not be below the lower one.
    if "prefix" in query:
        query.pop("from", None)
    if "prefix" in query or query.get("until", "~") < query.get("from", ""):
        query.pop("until", None)
