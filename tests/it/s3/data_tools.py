"""Tests DuckDB, s3fs and pyarrow with their default settings.

The endpoint, a host name, and the access key come from the environment.
"""

import os
import subprocess
import unittest

import pyarrow
import pyarrow.dataset
import pyarrow.fs
import s3fs

ROWS = 30_000
TABLE = pyarrow.table({"part": [row % 3 for row in range(ROWS)], "value": range(ROWS)})
files = s3fs.S3FileSystem()


def duckdb(statement):
    """Returns the rows of a statement. DuckDB puts the bucket into the host name, unlike the other two tools."""
    host = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")
    key = "KEY_ID '{AWS_ACCESS_KEY_ID}', SECRET '{AWS_SECRET_ACCESS_KEY}'".format_map(os.environ)
    script = f"LOAD httpfs; CREATE SECRET (TYPE s3, {key}, ENDPOINT '{host}', USE_SSL false); {statement}"
    # conda-forge builds the extension, so it lacks DuckDB's signature.
    return subprocess.check_output(["duckdb", "-unsigned", "-csv", "-noheader", "-c", script], text=True).split()[1:]


class DataTools(unittest.TestCase):
    def setUp(self):
        files.mkdir("data")

    def tearDown(self):
        files.invalidate_cache()
        files.rm("data", recursive=True)

    def test_duckdb_finds_and_reads_the_partitions_that_pyarrow_wrote(self):
        options = {"format": "parquet", "partitioning": ["part"], "partitioning_flavor": "hive"}
        pyarrow.dataset.write_dataset(TABLE, "s3://data/table", **options)
        self.assertEqual(duckdb("SELECT count(*) FROM glob('s3://data/**/*.parquet')"), ["3"])
        self.assertEqual(duckdb("SELECT sum(value) FROM 's3://data/table/*/*.parquet'"), [str(sum(range(ROWS)))])

    def test_pyarrow_reads_and_deletes_the_partitions_that_duckdb_wrote(self):
        rows = f"SELECT range % 3 AS part, range AS value FROM range({ROWS})"
        duckdb(f"COPY ({rows}) TO 's3://data/table' (FORMAT parquet, PARTITION_BY part)")
        table = pyarrow.dataset.dataset("s3://data/table", partitioning="hive").to_table()
        self.assertEqual(table.sort_by("value").to_pydict(), TABLE.to_pydict())
        filesystem, path = pyarrow.fs.FileSystem.from_uri("s3://data/table")
        filesystem.delete_dir(path)
        self.assertEqual(files.find("data"), [])

    def test_s3fs_appends_copies_and_moves(self):
        body = os.urandom(12 << 20)
        files.pipe("data/from/a b+c", b"small")
        files.pipe("data/from/large", body)
        with files.open("data/from/large", "ab") as file:
            file.write(b"end")
        files.copy("data/from", "data/to", recursive=True)
        files.mv("data/to/large", "data/to/moved")
        self.assertEqual(files.glob("data/to/*"), ["data/to/a b+c", "data/to/moved"])
        self.assertTrue(files.cat("data/to/moved") == body + b"end")

    def test_s3fs_creates_a_file_only_once(self):
        files.pipe("data/file", b"first", mode="create")
        self.assertRaises(FileExistsError, files.pipe, "data/file", b"second", mode="create")
        self.assertEqual(files.cat("data/file"), b"first")

    def test_s3fs_keeps_tags_when_it_sets_attributes(self):
        files.pipe("data/file", b"x")
        files.put_tags("data/file", {"team": "web"})
        files.setxattr("data/file", owner="ann")
        self.assertEqual(files.get_tags("data/file"), {"team": "web"})
        self.assertEqual(files.getxattr("data/file", "owner"), "ann")


unittest.main()
