"""The rows of the DynamoDB API and its streams."""

import itertools
import random
import re
import uuid
from functools import cache, partial

from ..clients import Json
from ..rows import (
    FEW_CALLS,
    KIB,
    REPOSITORY,
    Bytes,
    Call,
    CheckFailed,
    Collection,
    Interface,
    Size,
    expect,
    in_parallel,
    new_name,
    text,
)
from ..stores import DYNAMODB_ADDRESSES, QuorateStore

ENDPOINT = f"http://{DYNAMODB_ADDRESSES[0]}"
ITEM = Bytes(KIB)
ITEMS = Collection(200, "items")
TAGS = Size(5, "tags")
BATCH_WRITES_MAX = 25
SMALL_BYTES = 100

STREAM = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}
INDEX = "by-team"
# The value of the partition key that several items share, in a table or in its index.
SHARED = "shared"


def operations() -> list[str]:
    source = (REPOSITORY / "src/data/dynamodb/operations.rs").read_text()
    return re.findall(r"::(\w+),", source.rpartition("supported {")[2].partition("}")[0])


DYNAMODB = Interface[QuorateStore]("dynamodb", operations)


def key_schema(partition_key: str) -> list[Json]:
    return [{"AttributeName": partition_key, "KeyType": "HASH"}, {"AttributeName": "sk", "KeyType": "RANGE"}]


def new_table(store: QuorateStore, feature: str = "") -> str:
    """Returns a table without items. Its `feature` is empty, "stream" or "index"."""
    request: Json = {"TableName": new_name(), "BillingMode": "PAY_PER_REQUEST", "KeySchema": key_schema("pk")}
    keys = ["pk", "sk"]
    if feature == "stream":
        request["StreamSpecification"] = STREAM
    if feature == "index":
        keys.append("team")
        index = {"IndexName": INDEX, "KeySchema": key_schema("team"), "Projection": {"ProjectionType": "ALL"}}
        request["GlobalSecondaryIndexes"] = [index]
    definitions = [{"AttributeName": key, "AttributeType": "S"} for key in keys]
    reply = store.dynamodb.call("CreateTable", **request, AttributeDefinitions=definitions)
    return str(reply["TableDescription"]["TableName"])


table = cache(new_table)


def new_keys(count: int, partition_key: str = "") -> list[Json]:
    return [{"pk": {"S": partition_key or new_name()}, "sk": {"S": new_name()}} for _ in range(count)]


def item(key: Json, size: int = SMALL_BYTES) -> Json:
    return key | {"team": {"S": SHARED}, "payload": {"S": text(size)}}


def write_all(store: QuorateStore, table: str, writes: list[Json]) -> None:
    batches = list(itertools.batched(writes, BATCH_WRITES_MAX, strict=False))
    in_parallel(
        lambda number: store.dynamodb.call("BatchWriteItem", RequestItems={table: batches[number]}), len(batches)
    )


def put_all(store: QuorateStore, table: str, keys: list[Json]) -> list[Json]:
    write_all(store, table, [{"PutRequest": {"Item": item(key)}} for key in keys])
    return keys


def new_item(store: QuorateStore, table: str, size: int) -> Json:
    [key] = new_keys(1)
    store.dynamodb.call("PutItem", TableName=table, Item=item(key, size))
    return key


@cache
def stored_keys(store: QuorateStore, count: int) -> list[Json]:
    return put_all(store, table(store), new_keys(count))


@cache
def filled_table(store: QuorateStore, count: int, feature: str = "") -> str:
    """Returns a table whose items share a partition key: that of the index if there is one, or else their own."""
    name = new_table(store, feature)
    put_all(store, name, new_keys(count, "" if feature == "index" else SHARED))
    return name


@cache
def description(store: QuorateStore, table: str) -> Json:
    return dict(store.dynamodb.call("DescribeTable", TableName=table)["Table"])


stored_item = cache(new_item)


@DYNAMODB.row("GetItem", ITEM)
def get_item(store: QuorateStore, size: int) -> Call:
    request = {"TableName": table(store), "Key": stored_item(store, table(store), size)}
    return lambda: expect(len(store.dynamodb.call("GetItem", **request)["Item"]["payload"]["S"]), size)


def add_write_rows(variant: str, feature: str) -> None:
    @DYNAMODB.row(f"PutItem{variant}, new", ITEM)
    def put(store: QuorateStore, size: int) -> Call:
        return partial(new_item, store, table(store, feature), size)

    @DYNAMODB.row(f"PutItem{variant}, hot", ITEM)
    def overwrite(store: QuorateStore, size: int) -> Call:
        name = table(store, feature)
        return partial(store.dynamodb.call, "PutItem", TableName=name, Item=item(stored_item(store, name, size), size))

    @DYNAMODB.row(f"UpdateItem{variant}, cold", ITEM)
    def update(store: QuorateStore, size: int) -> Call:
        name = table(store, feature)
        change = {"UpdateExpression": "SET team = :team", "ExpressionAttributeValues": {":team": {"S": new_name()}}}
        return partial(store.dynamodb.call, "UpdateItem", TableName=name, Key=new_item(store, name, size), **change)

    @DYNAMODB.row(f"DeleteItem{variant}", ITEM)
    def delete(store: QuorateStore, size: int) -> Call:
        name = table(store, feature)
        return partial(store.dynamodb.call, "DeleteItem", TableName=name, Key=new_item(store, name, size))

    @DYNAMODB.row(f"BatchWriteItem{variant}", Size(2, "items"))
    def write_batch(store: QuorateStore, size: int) -> Call:
        writes = [{"PutRequest": {"Item": item(key)}} for key in new_keys(size)]
        return partial(store.dynamodb.call, "BatchWriteItem", RequestItems={table(store, feature): writes})

    @DYNAMODB.row(f"TransactWriteItems{variant}", Size(10, "items"))
    def write_transaction(store: QuorateStore, size: int) -> Call:
        puts = [{"Put": {"TableName": table(store, feature), "Item": item(key)}} for key in new_keys(size)]
        token = str(uuid.uuid4())
        return partial(store.dynamodb.call, "TransactWriteItems", TransactItems=puts, ClientRequestToken=token)


add_write_rows("", "")
add_write_rows(", with a stream", "stream")
add_write_rows(", with an index", "index")


@DYNAMODB.row("BatchGetItem", Size(10, "items"))
def get_batch(store: QuorateStore, size: int) -> Call:
    name = table(store)
    keys = {name: {"Keys": stored_keys(store, size)}}
    return lambda: expect(len(store.dynamodb.call("BatchGetItem", RequestItems=keys)["Responses"][name]), size)


@DYNAMODB.row("TransactGetItems", Size(10, "items"))
def get_transaction(store: QuorateStore, size: int) -> Call:
    gets = [{"Get": {"TableName": table(store), "Key": key}} for key in stored_keys(store, size)]
    call = partial(store.dynamodb.call, "TransactGetItems", TransactItems=gets)
    return lambda: expect(sum("Item" in response for response in call()["Responses"]), size)


def reading(store: QuorateStore, operation: str, limit: int, **request: object) -> Call:
    return lambda: expect(len(store.dynamodb.call(operation, Limit=limit, **request)["Items"]), limit)


def is_shared(attribute: str) -> Json:
    return {"KeyConditionExpression": f"{attribute} = :key", "ExpressionAttributeValues": {":key": {"S": SHARED}}}


@DYNAMODB.page("Query", "items")
def query(store: QuorateStore, limit: int, total: int) -> Call:
    return reading(store, "Query", limit, TableName=filled_table(store, total), **is_shared("pk"))


@DYNAMODB.page("Query, index", "items")
def query_index(store: QuorateStore, limit: int, total: int) -> Call:
    name = filled_table(store, total, "index")
    return reading(store, "Query", limit, TableName=name, IndexName=INDEX, **is_shared("team"))


@cache
def table_with_deleted_items(store: QuorateStore, count: int) -> str:
    name = new_table(store)
    keys = put_all(store, name, new_keys(count, SHARED))
    write_all(store, name, [{"DeleteRequest": {"Key": key}} for key in keys])
    put_all(store, name, [{"pk": {"S": SHARED}, "sk": {"S": "z"}}])
    return name


@DYNAMODB.row("Query, one item", Collection(100, "deleted items"))
def query_behind_tombstones(store: QuorateStore, size: int) -> Call:
    return reading(store, "Query", 1, TableName=table_with_deleted_items(store, size), **is_shared("pk"))


@DYNAMODB.page("Scan", "items")
def scan(store: QuorateStore, limit: int, total: int) -> Call:
    return reading(store, "Scan", limit, TableName=filled_table(store, total, "index"))


@DYNAMODB.page("Scan, index", "items")
def scan_index(store: QuorateStore, limit: int, total: int) -> Call:
    return reading(store, "Scan", limit, TableName=filled_table(store, total, "index"), IndexName=INDEX)


def stream_arn(store: QuorateStore, count: int) -> str:
    return str(description(store, filled_table(store, count, "stream"))["LatestStreamArn"])


def first_iterator(store: QuorateStore, shard: Json) -> str:
    return str(store.dynamodb.call("GetShardIterator", **shard, ShardIteratorType="TRIM_HORIZON")["ShardIterator"])


@cache
def filled_shard(store: QuorateStore, count: int) -> Json:
    """Returns the shard that has the `count` records of a stream."""
    arn = stream_arn(store, count)
    for listed in store.dynamodb.call("DescribeStream", StreamArn=arn)["StreamDescription"]["Shards"]:
        shard = {"StreamArn": arn, "ShardId": listed["ShardId"]}
        if store.dynamodb.call("GetRecords", ShardIterator=first_iterator(store, shard), Limit=1)["Records"]:
            return shard
    raise CheckFailed(f"{arn} has no records")


@DYNAMODB.page("GetRecords", "records")
def get_records(store: QuorateStore, limit: int, total: int) -> Call:
    iterator = first_iterator(store, filled_shard(store, total))
    return lambda: expect(len(store.dynamodb.call("GetRecords", ShardIterator=iterator, Limit=limit)["Records"]), limit)


@DYNAMODB.row("GetShardIterator", Collection(200, "records"))
def get_iterator(store: QuorateStore, size: int) -> Call:
    return partial(first_iterator, store, filled_shard(store, size))


@DYNAMODB.row("DescribeStream", Collection(200, "records"))
def describe_stream(store: QuorateStore, size: int) -> Call:
    call = partial(store.dynamodb.call, "DescribeStream", StreamArn=stream_arn(store, size))
    return lambda: expect(len(call()["StreamDescription"]["Shards"]), 16)


@DYNAMODB.row("ListStreams", Collection(200, "records"))
def list_streams(store: QuorateStore, size: int) -> Call:
    name = filled_table(store, size, "stream")
    return lambda: expect(len(store.dynamodb.call("ListStreams", TableName=name)["Streams"]), 1)


def add_table_row(operation: str, result: str, **request: object) -> None:
    """Adds a row for an operation that names a table, and whose reply has the field `result`."""

    @DYNAMODB.row(operation, ITEMS)
    def prepare(store: QuorateStore, size: int) -> Call:
        name = filled_table(store, size)
        return lambda: expect(result in store.dynamodb.call(operation, TableName=name, **request), True)


add_table_row("DescribeTable", "Table")
add_table_row("DescribeTimeToLive", "TimeToLiveDescription")
add_table_row("DescribeContinuousBackups", "ContinuousBackupsDescription")
add_table_row("DescribeKinesisStreamingDestination", "KinesisDataStreamDestinations")
add_table_row(
    "UpdateContinuousBackups",
    "ContinuousBackupsDescription",
    PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": False},
)


@DYNAMODB.row("DescribeLimits")
def describe_limits(store: QuorateStore, _: int) -> Call:
    return lambda: expect("TableMaxReadCapacityUnits" in store.dynamodb.call("DescribeLimits"), True)


@DYNAMODB.row("DescribeEndpoints")
def describe_endpoints(store: QuorateStore, _: int) -> Call:
    return lambda: expect(len(store.dynamodb.call("DescribeEndpoints")["Endpoints"]), 1)


# Each change of a table waits 300 ms for the leases of its definition. To save time, most of these rows have one size.
@DYNAMODB.row("UpdateTable")
def update_table(store: QuorateStore, _: int) -> Call:
    name = filled_table(store, ITEMS.usual)
    limits = {"MaxReadRequestUnits": random.randrange(1, 1_000_000)}
    return partial(store.dynamodb.call, "UpdateTable", TableName=name, OnDemandThroughput=limits)


@DYNAMODB.row("UpdateTimeToLive", calls_max=1)
def update_ttl(store: QuorateStore, _: int) -> Call:
    ttl = {"Enabled": True, "AttributeName": "expires"}
    return partial(store.dynamodb.call, "UpdateTimeToLive", TableName=new_table(store), TimeToLiveSpecification=ttl)


def new_tags(count: int) -> list[Json]:
    return [{"Key": f"tag{number}", "Value": new_name()} for number in range(count)]


@cache
def tagged_table(store: QuorateStore, count: int) -> str:
    """Returns the ARN of a table with `count` tags."""
    arn = str(description(store, new_table(store))["TableArn"])
    store.dynamodb.call("TagResource", ResourceArn=arn, Tags=new_tags(count))
    return arn


@DYNAMODB.row("ListTagsOfResource", TAGS)
def list_tags(store: QuorateStore, size: int) -> Call:
    arn = tagged_table(store, size)
    return lambda: expect(len(store.dynamodb.call("ListTagsOfResource", ResourceArn=arn)["Tags"]), size)


@DYNAMODB.row("TagResource", TAGS, calls_max=1)
def tag(store: QuorateStore, size: int) -> Call:
    return partial(store.dynamodb.call, "TagResource", ResourceArn=tagged_table(store, size), Tags=new_tags(size))


@DYNAMODB.row("UntagResource", calls_max=1)
def untag(store: QuorateStore, _: int) -> Call:
    arn = tagged_table(store, 1)
    store.dynamodb.call("TagResource", ResourceArn=arn, Tags=new_tags(1))
    return partial(store.dynamodb.call, "UntagResource", ResourceArn=arn, TagKeys=["tag0"])


@DYNAMODB.row("CreateTable", calls_max=FEW_CALLS)
def create_table(store: QuorateStore, _: int) -> Call:
    return partial(new_table, store)


@cache
def fifty_tables(store: QuorateStore) -> None:
    in_parallel(lambda _: new_table(store), 50)


@DYNAMODB.row("ListTables", Size(5, "tables"))
def list_tables(store: QuorateStore, size: int) -> Call:
    fifty_tables(store)
    return lambda: expect(len(store.dynamodb.call("ListTables", Limit=size)["TableNames"]), size)


# The items are purged in the background, so this row comes last.
@DYNAMODB.row("DeleteTable", Size(20, "items"), calls_max=1)
def delete_table(store: QuorateStore, size: int) -> Call:
    name = new_table(store)
    put_all(store, name, new_keys(size))
    return partial(store.dynamodb.call, "DeleteTable", TableName=name)
