"""Uses a folder with a client that takes its settings from the environment. Usage: python3 SCRIPT FUNCTION PATH"""

import io
import os
import sys

import pyarrow
import pyarrow.dataset
import s3fs
from minio import Minio
from minio.credentials import AssumeRoleProvider
from pyiceberg.catalog.sql import SqlCatalog

ENDPOINT = os.environ["AWS_ENDPOINT_URL"]


def use_minio(path):
    """Starts its own session, from a permanent key and the policy in `SESSION_POLICY`."""
    key = {"access_key": os.environ["AWS_ACCESS_KEY_ID"], "secret_key": os.environ["AWS_SECRET_ACCESS_KEY"]}
    scheme, host = ENDPOINT.split("://")
    provider = AssumeRoleProvider(sts_endpoint=ENDPOINT, policy=os.environ["SESSION_POLICY"], **key)
    client = Minio(host, secure=scheme == "https", credentials=provider)
    bucket, folder = path.split("/", 1)
    name = f"{folder}/minio/file"
    client.put_object(bucket, name, io.BytesIO(b"hello"), 5)
    assert [entry.object_name for entry in client.list_objects(bucket, f"{folder}/minio/")] == [name]
    assert client.get_object(bucket, name).read() == b"hello"


def use_s3fs(path):
    files = s3fs.S3FileSystem()
    files.pipe(f"{path}/s3fs/file", b"hello")
    files.mv(f"{path}/s3fs/file", f"{path}/s3fs/moved")
    assert files.cat(f"{path}/s3fs/*") == {f"{path}/s3fs/moved": b"hello"}


def use_pyiceberg(path):
    catalog = SqlCatalog("test", uri="sqlite://", warehouse=f"s3://{path}/iceberg", **{"s3.endpoint": ENDPOINT})
    catalog.create_namespace("shop")
    rows = pyarrow.table({"id": [1, 2, 3]})
    catalog.create_table("shop.orders", rows.schema).append(rows)
    assert catalog.load_table("shop.orders").scan().to_arrow() == rows
    catalog.purge_table("shop.orders")


def s3fs_ls(path):
    assert s3fs.S3FileSystem().ls(path)


def s3fs_find(path):
    assert s3fs.S3FileSystem().find(path)


def s3fs_info(path):
    assert s3fs.S3FileSystem().info(path)["type"] == "directory"


def pyarrow_dataset(path):
    assert pyarrow.dataset.dataset(f"s3://{path}", format="csv", schema=pyarrow.schema([])).files


globals()[sys.argv[1]](sys.argv[2])
