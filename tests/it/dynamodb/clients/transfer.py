"""Tests `quorate dynamodb import` with exports that Quorate did not write, or runs src/docs/guide/migrating.md.

Usage: python3 transfer.py [BASE_PORT], in a scratch directory and with `quorate` on the PATH. The environment has an
endpoint and an access key. With a port, those are of the old S3 server, and the guide starts its cluster at that port.
"""

import base64
import bz2
import gzip
import hashlib
import json
import pathlib
import re
import subprocess
import sys
import tempfile
from compression import zstd

import boto3


def md5(content):
    return base64.b64encode(hashlib.md5(content).digest()).decode()


def lines(*items):
    return "".join(json.dumps({"Item": item}) + "\n" for item in items).encode()


def item(number, **more):
    return {"id": {"S": str(number)}, **more}


def write_export(data, count, entry={}, summary={}, root=None):
    """Writes an export as AWS does, with an empty file before the one with `data`, and returns its directory."""
    directory = pathlib.Path(root or tempfile.mkdtemp(dir="."), "AWSDynamoDB/01700000000000-0123abcd")
    (directory / "data").mkdir(parents=True)
    entries = []
    for name, content, items in ("a", gzip.compress(b""), 0), ("b", data, count):
        (directory / f"data/{name}.json.gz").write_bytes(content)
        key = f"prefix/AWSDynamoDB/{directory.name}/data/{name}.json.gz"
        entries.append({"itemCount": items, "md5Checksum": md5(content), "etag": "0-1", "dataFileS3Key": key})
    entries[1].update(entry)
    summary = {"version": "2020-06-30", "itemCount": count, "outputFormat": "DYNAMODB_JSON", **summary}
    for name, text in ("files", "".join(json.dumps(it) + "\n" for it in entries)), ("summary", json.dumps(summary)):
        (directory / f"manifest-{name}.json").write_text(text)
        (directory / f"manifest-{name}.md5").write_text(md5(text.encode()))
    return directory


def export_of(*items, **changes):
    return write_export(gzip.compress(lines(*items)), len(items), **changes)


def expect(directory, code, message):
    done = subprocess.run(["quorate", "dynamodb", "import", "things", directory], capture_output=True, text=True)
    print(done.stdout + done.stderr, end="")
    assert done.returncode == code and re.search(message, done.stdout + done.stderr), (done.returncode, message)


def check_imports():
    client = boto3.client("dynamodb")
    items = [item(number, group={"S": "all"}) for number in range(60)]
    expect(export_of(*items), 4, "create table things")
    key = lambda name: [{"AttributeName": name, "KeyType": "HASH"}]
    client.create_table(
        TableName="things", BillingMode="PAY_PER_REQUEST", KeySchema=key("id"),
        AttributeDefinitions=[{"AttributeName": name, "AttributeType": "S"} for name in ("id", "group")],
        GlobalSecondaryIndexes=[{"IndexName": "groups", "KeySchema": key("group"), "Projection": {"ProjectionType": "ALL"}}])
    data = gzip.compress(lines(*items), compresslevel=0)
    for directory, message in [
        (export_of(*items) / "manifest-files.json", "is a file, but an export"),
        (write_export(data[:-40], 60), r"b.json.gz, line \d+: the file is truncated"),
        (write_export(data, 60, {"md5Checksum": md5(b"")}), "b.json.gz, lines 1 to 60: .*md5Checksum"),
        (write_export(zstd.compress(lines(*items))[:-4], 60), r"b.json.gz, line \d+: the file is truncated"),
        (write_export(bz2.compress(lines(*items)), 60), "b.json.gz, line 1: .*compressed with bzip2"),
        (write_export(gzip.compress(lines(*items).decode().encode("utf-16")), 60), "b.json.gz, line 1: .*UTF-16"),
        (write_export(data, 61), "b.json.gz, line 61: the file ends"),
        (write_export(data, 59), "b.json.gz, line 60: the file has more"),
        (write_export(gzip.compress(b" " * 2**26) * 100, 1), "b.json.gz, line 1: the line exceeds 32 MiB"),
        (export_of(*items, {"id": {"N": "1"}}), r"b.json.gz, line 61: .* key, which is id \(S\)"),
        (export_of(*items, item(60, text={"S": "x" * 409_600})), "b.json.gz, line 61: .*400 KB"),
        (export_of(*items, entry={"dataFileS3Key": "../data/b.json.gz"}), "manifest-files.json, line 2: .* is not in"),
        (export_of(*items, entry={"dataFileS3Key": "data/a.json.gz"}), "line 2: a.json.gz is listed twice"),
        (export_of(*items, entry={"dataFileS3Key": "data/c.json.gz"}), "c.json.gz is missing"),
        (export_of(*items, summary={"itemCount": 61}), "has the itemCount 61"),
        (export_of(*items, summary={"outputFormat": "ION"}), '"ION" is not supported'),
        (export_of(*items, summary={"exportType": "INCREMENTAL_EXPORT"}), '"INCREMENTAL_EXPORT" is not supported'),
    ]:
        expect(directory, 1, message)
    altered = export_of(*items)
    (altered / "manifest-files.json").write_text("")
    expect(altered, 1, "manifest-files.json does not match")
    assert client.scan(TableName="things")["Count"] == 0

    expect(write_export(gzip.compress(lines(*items[:9])) + gzip.compress(lines(*items[9:])), 60), 0, "60 equal")
    windows = lambda text: b"\xef\xbb\xbf" + text.replace(b"\n", b"\r\n")
    text = windows(lines(*items) + b"\n")
    for data in text, gzip.compress(text), zstd.compress(text[:99]) + zstd.compress(text[99:]):
        directory = write_export(data, 60)
        for manifest in directory.glob("manifest-*"):
            manifest.write_bytes(windows(manifest.read_bytes()))
        expect(directory, 0, "60 equal")
    assert client.scan(TableName="things", IndexName="groups")["Count"] == 60
    expect(export_of(item(60), item(61, group={"N": "1"})), 1, "b.json.gz, line 2: .*groups")
    expect(export_of(item(62), item(62, other={"NULL": True})), 6, "b.json.gz, line 2: the table has a different item")


def run_guide(port):
    write_export(gzip.compress(lines(*map(item, range(1000)))), 1000, root="orders-export")
    s3 = boto3.client("s3")
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="cat", Body=b"cat", Metadata={"owner": "ada"}, Tagging="kind=pet")
    s3.put_object(Bucket="photos", Key="folder/")
    rule = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 1}}
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [rule]})
    guide = (pathlib.Path(__file__).parents[4] / "src/docs/guide/migrating.md").read_text()
    guide = guide.replace("--base-port 7400", f"--base-port {port}")
    blocks = re.findall(r"```(sh|hcl)\n(.*?)```", guide, re.DOTALL)
    steps = [code if language == "sh" else f"cat >main.tf <<'END'\n{code}END\n" for language, code in blocks]
    setup = """
    export RCLONE_CONFIG=rclone.conf MC_CONFIG_DIR=mc
    OLD_ENDPOINT=$AWS_ENDPOINT_URL_S3 OLD_KEY_ID=$AWS_ACCESS_KEY_ID OLD_SECRET=$AWS_SECRET_ACCESS_KEY
    mc alias set old "$OLD_ENDPOINT" "$OLD_KEY_ID" "$OLD_SECRET" && mc anonymous set download old/photos/cat
    """
    # The last import reads one cluster's bucket, and writes to the other's table.
    checks = """
    aws s3api head-object --bucket photos --key cat | grep -i '"owner": "ada"'
    aws s3api get-object-tagging --bucket photos --key cat | grep pet
    aws s3api head-object --bucket photos --key folder/
    aws s3api get-bucket-lifecycle-configuration --bucket photos | grep tmp/
    curl -fsS "$AWS_ENDPOINT_URL_S3/photos/cat"
    echo 'terraform {\n required_providers {\n aws = { source = "registry.terraform.io/hashicorp/aws" }\n}\n}' >source.tf
    tofu init -plugin-dir "${DYNAMODB_CLIENTS:?}/plugins"
    tofu apply -auto-approve
    tofu plan -detailed-exitcode
    key=$AWS_ACCESS_KEY_ID
    echo "$AWS_SECRET_ACCESS_KEY" >secret
    export AWS_ENDPOINT_URL_S3=$OLD_ENDPOINT AWS_ACCESS_KEY_ID=$OLD_KEY_ID AWS_SECRET_ACCESS_KEY=$OLD_SECRET
    quorate dynamodb import Carts s3://exports/orders --access-key "$key" --secret-file secret | grep ' 1000 equal'
    """
    subprocess.run(["sh", "-exc", "".join([setup, *steps, checks])], check=True)


run_guide(int(sys.argv[1])) if sys.argv[1:] else check_imports()
