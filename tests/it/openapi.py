"""What OpenAPI cannot say of our API, so that requests that fit the description also make sense (see openapi.rs)."""

import schemathesis
from schemathesis.generation import GenerationMode

# The cluster's N, which the description of the program does not know.
REPLICAS = 3
# Nobody can answer within a millisecond.
TIMEOUT_MS = 10_000
TIMEOUT_MS_MAX = 60_000


@schemathesis.hook
def before_call(context, case, kwargs):
    query, headers = case.query or {}, case.headers or {}
    if str(query.get("timeout_ms", "")).isdigit() and 0 < int(query["timeout_ms"]) < TIMEOUT_MS:
        query["timeout_ms"] = TIMEOUT_MS
    if case.meta is None or case.meta.generation.mode != GenerationMode.POSITIVE:
        return
    for name in ("r", "w"):
        if name in query:
            query[name] = min(int(query[name]), REPLICAS)
    # All partitions are asked in turn for the keys of a table, which takes a busy machine long.
    if case.path.startswith("/v1/keys/"):
        query["timeout_ms"] = TIMEOUT_MS_MAX
        case.query = query
    # Tokens are those that an answer has handed out. `storing` and `ranging` use them.
    query.pop("after", None)
    headers.pop("quorate-context", None)
    # Only a column of several versions has times, and not every date that can be written is one.
    if "time" in query:
        query["versions"] = max(int(query.get("versions", 2)), 2)
        query["time"] = query["time"] if query["time"].isdigit() else "2026-11-25T10:00:04Z"
    # A prefix stands for both bounds, and a range does not end before it begins.
    if "prefix" in query:
        query.pop("from", None)
    if "prefix" in query or query.get("until", "~") < query.get("from", ""):
        query.pop("until", None)
