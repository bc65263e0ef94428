"""Unity Catalog's server vends credentials that reach one table and not its neighbor."""

import base64
import json
import os
import pathlib
import urllib.error
import urllib.request

from cluster import BUCKET, INSTALLED, PLAIN_ENDPOINT, expect_denied, main, role_arn, s3_client, start_server

PORT = 8080
# The location of the table is a prefix of that of its neighbor.
TABLE = "warehouse/orders"
NEIGHBOR = "warehouse/orders_private"


def call(path, document=None):
    body = document and json.dumps(document).encode()
    url = f"http://127.0.0.1:{PORT}/api/2.1/unity-catalog/{path}"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, {"content-type": "application/json"})) as reply:
            return json.load(reply)
    except urllib.error.HTTPError as error:
        error.add_note(error.read().decode())
        raise


def start_catalog(key):
    settings = pathlib.Path("etc/conf/server.properties")
    settings.parent.mkdir(parents=True)
    # A test environment keeps its database in memory.
    settings.write_text("server.env=test\n")
    os.environ["UC_SERVER_CREDENTIAL_ENCRYPTION_KEY"] = base64.b64encode(os.urandom(32)).decode()
    libraries = f"{INSTALLED}/unity-catalog/target/dependency/*"
    command = ["java", "--class-path", libraries, "io.unitycatalog.server.UnityCatalogServer", "--port", str(PORT)]
    start_server("catalog", command, lambda: call("catalogs"))

    access_key = {"access_key_id": key["AWS_ACCESS_KEY_ID"], "secret_access_key": key["AWS_SECRET_ACCESS_KEY"]}
    access_key |= {"sts_endpoint": PLAIN_ENDPOINT, "role_arn": role_arn("catalog")}
    call("credentials", {"name": "quorate", "purpose": "STORAGE", "s3_compatible_access_key": access_key})
    location = {"url": f"s3://{BUCKET}/warehouse", "endpoint": PLAIN_ENDPOINT, "path_style_access": True}
    call("external-locations", {"name": "warehouse", "credential_name": "quorate"} | location)
    call("catalogs", {"name": "shop"})
    call("schemas", {"name": "sales", "catalog_name": "shop"})


def create_table(location):
    name = {"catalog_name": "shop", "schema_name": "sales", "name": location.rpartition("/")[2]}
    storage = {"table_type": "EXTERNAL", "data_source_format": "DELTA", "storage_location": f"s3://{BUCKET}/{location}"}
    return call("tables", name | storage | {"columns": []})["table_id"]


def vended_client(table_id, operation):
    vended = call("temporary-table-credentials", {"table_id": table_id, "operation": operation})["aws_temp_credentials"]
    assert vended["session_token"], "the catalog has handed out its own key"
    return s3_client({f"AWS_{name.upper()}": value for name, value in vended.items()})


def test(cluster):
    start_catalog(cluster.new_key("catalog", f"bucket:{BUCKET}/warehouse/*"))
    table_id = create_table(TABLE)
    own = f"{TABLE}/part-0"
    other = f"{NEIGHBOR}/part-0"
    vended_client(create_table(NEIGHBOR), "READ_WRITE").put_object(Bucket=BUCKET, Key=other, Body=b"private")

    writer = vended_client(table_id, "READ_WRITE")
    upload = {"Bucket": BUCKET, "Key": own}
    upload["UploadId"] = writer.create_multipart_upload(**upload)["UploadId"]
    etag = writer.upload_part(**upload, PartNumber=1, Body=b"rows")["ETag"]
    writer.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    writer.put_object(Bucket=BUCKET, Key=f"{TABLE}/draft", IfNoneMatch="*")
    writer.delete_object(Bucket=BUCKET, Key=f"{TABLE}/draft")
    expect_denied(writer.put_object, Key=other)
    expect_denied(writer.delete_object, Key=other)
    expect_denied(writer.copy_object, Key=own, CopySource=f"{BUCKET}/{other}")

    reader = vended_client(table_id, "READ")
    expect_denied(reader.put_object, Key=own)
    expect_denied(reader.delete_object, Key=own)
    for client in (reader, writer):
        assert client.get_object(Bucket=BUCKET, Key=own)["Body"].read() == b"rows"
        assert [entry["Key"] for entry in client.list_objects_v2(Bucket=BUCKET, Prefix=f"{TABLE}/")["Contents"]] == [
            own
        ]
        expect_denied(client.get_object, Key=other)
        expect_denied(client.list_objects_v2, Prefix=f"{NEIGHBOR}/")
        expect_denied(client.list_objects_v2, Prefix="warehouse/")


main(test)
