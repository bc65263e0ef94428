"""Generates a client from a node's OpenAPI description into the current directory, and uses it (see openapi.rs)."""

import importlib
import io
import json
import subprocess
import sys
from pathlib import Path

import httpx

url, token = sys.argv[1:]
document = httpx.get(f"{url}/v1/openapi.json")
Path("openapi.json").write_bytes(document.content)
# The hooks only format the code.
Path("generator.json").write_text(json.dumps({"post_hooks": []}))
arguments = "generate --path openapi.json --config generator.json --meta none --output-path generated --fail-on-warning"
subprocess.run([sys.executable, "-m", "openapi_python_client", *arguments.split()], check=True)

sys.path.insert(0, ".")
from generated import AuthenticatedClient, models
from generated.types import File

# The import fails for an operation that the generator skipped.
names = [operation["operationId"] for path in document.json()["paths"].values() for operation in path.values()]
operations = {name: importlib.import_module(f"generated.api.default.{name}") for name in names}
client = AuthenticatedClient(url, token, headers={"Accept": "application/json"}, raise_on_unexpected_status=True)


def call(name, *path, **parameters):
    return operations[name].sync(*path, client=client, **parameters)


def binary(value):
    return File(io.BytesIO(value))


assert call("get_kv_table_key", "t", "a/b").error.code == models.ErrorDetailCode.NOT_FOUND
written = call("put_kv_table_key", "t", "a/b", body=binary(b"old"), quorum=models.Quorum.STRICT)
call("put_kv_table_key", "t", "a/b", body=binary(b"\xff"), quorate_context=written.context)
assert [version.value for version in call("get_kv_table_key", "t", "a/b").versions] == ["/w=="]
assert call("get_range_table_key", "t", "a/b").items[0].versions[0].value == "/w=="
assert [key.key for key in call("get_keys_table", "t").keys] == ["a/b"]

attributes = {"count": 2**80 + 1, "note": None, "tags": [{"gift": True}]}
call("put_record_table_key", "t", "record", body=models.Attributes.from_dict({"old": 1}))
update = models.RecordUpdate(set_=models.Attributes.from_dict(attributes), remove=["old"])
call("patch_record_table_key", "t", "record", body=update)
assert call("get_record_table_key", "t", "record").attributes.to_dict() == attributes

for value in (b"text", b"\xff"):
    call("post_values_table_key", "t", "set", body=binary(value))
assert call("get_values_table_key", "t", "set").values == ["text", models.Base64Bytes("/w==")]

call("put_cell_table_key_family_column", "t", "row", "f", "c", body=binary(b"\xff"), ttl_ms=3_600_000)
[cell] = call("get_row_table_key", "t", "row").cells
assert (cell.family, cell.column, cell.value.base64) == ("f", "c", "/w==")
assert cell.expires_at and not cell.additional_properties

assert call("post_kv_table_key", "t.cas", "counter", add=3).sum_ == 3
batch = [
    models.BatchGet(models.OperationFields("t", key="a/b")),
    models.BatchPut(models.OperationFields("t", key="..", value="")),
    models.BatchGet(models.OperationFields("NOT A TABLE", key="k")),
]
results = call("post_batch", body=batch)
assert list(map(type, results)) == [models.Versions, models.WriteResult, models.BatchError], results
assert len(call("get_cluster_status").nodes) == 3
