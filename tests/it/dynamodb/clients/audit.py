"""Checks that the server ignores no part of the DynamoDB API, using botocore's models of it and of its streams.

Usage: python3 audit.py, with an endpoint and an access key in the environment.

An operation is supported if the table in src/docs/guide/dynamodb.md lists it. A parameter of such an operation,
at any depth, is supported if one of the cases below sends it and checks its effect. The same goes for each value of an
enumeration or a boolean. Everything else must be refused with its name in the message, and change nothing. A newer
botocore therefore also tests whatever AWS has added. Every response must fit the model.
"""

import http.client
import json
import os
import pathlib
import re
import time

import botocore.session
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest

SESSION = botocore.session.get_session()
MODEL = SESSION.get_service_model("dynamodb")
MODELS = [MODEL, SESSION.get_service_model("dynamodbstreams")]
OPERATIONS = {name: model.operation_model(name) for model in MODELS for name in model.operation_names}
SIGNER = SigV4Auth(SESSION.get_credentials(), "dynamodb", "us-east-1")
ENDPOINT = os.environ["AWS_ENDPOINT_URL_DYNAMODB"]
connection = http.client.HTTPConnection(ENDPOINT.removeprefix("http://"))

JSON_TYPES = {"blob": str, "boolean": bool, "double": (int, float), "integer": int, "list": list, "long": int}
JSON_TYPES |= {"map": dict, "string": str, "structure": dict, "timestamp": (int, float)}
# Stands for a member that a response must not have.
ABSENT = object()

problems = []
# The paths of the parameters that the cases have sent, such as `PutItem.Expected.Exists=True`.
covered = set()
# Maps each operation to the request of its first case, to which the audit adds the other parameters.
valid_requests = {}


def choices(shape):
    """Returns all values of an enumeration or a boolean, and none for other types."""
    return [True, False] if shape.type_name == "boolean" else getattr(shape, "enum", [])


def walk(path, shape, value):
    """Checks that a value fits its shape, and yields the path of each leaf."""
    assert isinstance(value, JSON_TYPES[shape.type_name]), f"{path} is not a {shape.type_name}: {value!r}"
    if shape.type_name == "structure":
        assert set(shape.required_members) <= set(value) <= set(shape.members), f"{path} has the members {list(value)}"
        leaves = [leaf for name in value for leaf in walk(f"{path}.{name}", shape.members[name], value[name])]
        yield from [path] if shape.name == "AttributeValue" else leaves
    elif shape.type_name == "list":
        yield from (leaf for element in value for leaf in walk(path, shape.member, element))
    elif shape.type_name == "map":
        yield from (leaf for element in value.values() for leaf in walk(path, shape.value, element))
    elif choices(shape):
        assert value in choices(shape), f"{path} is {value!r}"
        yield f"{path}={value}"
    else:
        yield path


def send(operation, request):
    """Returns the body of the response. A boto3 client would add and reject parameters, and drop unknown members."""
    target = f"{OPERATIONS[operation].metadata['targetPrefix']}.{operation}"
    headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": target}
    signed = AWSRequest("POST", ENDPOINT, headers, json.dumps(request))
    SIGNER.add_auth(signed)
    connection.request("POST", "/", signed.data, dict(signed.headers))
    response = connection.getresponse()
    text = response.read()
    body = json.loads(text or "{}")
    assert response.status == (400 if "__type" in body else 200), f"{operation} {request}: {response.status} {body}"
    if "__type" in body:
        return body | {"error": body["__type"].split("#")[1], "message": body.get("message", body.get("Message", ""))}
    shape = OPERATIONS[operation].output_shape
    assert bool(text) == bool(shape), f"the response to {operation} is {text}"
    if shape:
        list(walk(f"the response to {operation}", shape, body))
    return body


def matches(found, expected):
    """Compares two documents. The first may have further members, except in items, which have a `pk`."""
    if isinstance(expected, dict) and isinstance(found, dict) and "pk" not in expected:
        return all(matches(found.get(name, ABSENT), value) for name, value in expected.items())
    if isinstance(expected, list) and isinstance(found, list):
        return len(found) == len(expected) and all(map(matches, found, expected))
    return found == expected


def case(operation, request, expected=None):
    """Sends a request whose parameters are supported, and compares the response. It must succeed by default."""
    found = send(operation, request)
    if not matches(found, {"error": ABSENT} | (expected or {})) or "not supported by" in found.get("message", ""):
        problems.append(f"{operation} {request}\n  gave {found}\n  instead of {expected}")
    covered.update(walk(operation, OPERATIONS[operation].input_shape, request))
    valid_requests.setdefault(operation, request)
    return found


def wait_for(operation, request, expected):
    """Like `case`, for a result of background work."""
    deadline = time.monotonic() + 120
    while not matches(send(operation, request), expected) and time.monotonic() < deadline:
        time.sleep(0.1)
    return case(operation, request, expected)


def number(value):
    return {"N": str(value)}


def key(sort_key):
    return {"pk": {"S": "p"}, "sk": number(sort_key)}


def item(sort_key, **attributes):
    return key(sort_key) | {"text": {"S": "abc"}, "size": number(sort_key)} | attributes


def comparison(operator, *operands):
    values = {"AttributeValueList": [{"S": operand} for operand in operands]} if operands else {}
    return {"ComparisonOperator": operator} | values


TABLE = {"TableName": "audit"}
INVALID = {"error": "ValidationException"}
CONDITION_FAILED = {"error": "ConditionalCheckFailedException"}
SCHEMA = {
    "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}, {"AttributeName": "sk", "KeyType": "RANGE"}],
    "AttributeDefinitions": [
        {"AttributeName": "pk", "AttributeType": "S"},
        {"AttributeName": "sk", "AttributeType": "N"},
    ],
}
ON_DEMAND = {"BillingMode": "PAY_PER_REQUEST"}
PARTITION = {"KeyConditions": {"pk": comparison("EQ", "p")}}
PROJECTION = {"ProjectionExpression": "pk, #n", "ExpressionAttributeNames": {"#n": "size"}}
PROJECTIONS = [PROJECTION, {"AttributesToGet": ["pk", "size"]}]
# Legacy comparisons of the attribute `text`, which is "abc", each with its result.
COMPARISONS = [
    (comparison(*operator_and_operands.split()), holds)
    for holds, rows in {
        True: "EQ abc, NE b, IN a abc, LE abc, LT b, GE abc, GT a, BETWEEN a b, NOT_NULL, CONTAINS b, NOT_CONTAINS d, "
        "BEGINS_WITH ab",
        False: "EQ b, NE abc, IN a b, LE a, LT abc, GE b, GT abc, BETWEEN b c, NULL, CONTAINS d, NOT_CONTAINS b, "
        "BEGINS_WITH b",
    }.items()
    for operator_and_operands in rows.split(", ")
]
ONE_OF_TWO_HOLDS = {"text": comparison("NOT_NULL"), "size": comparison("NULL")}


def projected(sort_key):
    return {"pk": {"S": "p"}, "size": number(sort_key)}


def provisioned(read, write):
    return {"ProvisionedThroughput": {"ReadCapacityUnits": read, "WriteCapacityUnits": write}}


def on_demand(read, write):
    return {"OnDemandThroughput": {"MaxReadRequestUnits": read, "MaxWriteRequestUnits": write}}


def warm(read, write):
    return {"WarmThroughput": {"ReadUnitsPerSecond": read, "WriteUnitsPerSecond": write}}


def check_tables():
    def change(operation, table, request, description):
        case(operation, {"TableName": table} | request, {"TableDescription": {"TableName": table}})
        return case("DescribeTable", {"TableName": table}, {"Table": description | {"TableStatus": "ACTIVE"}})["Table"]

    def settings(table_class, is_protected, echoed):
        echoed = echoed | {"DeletionProtectionEnabled": is_protected}
        return echoed | {"TableClass": table_class}, echoed | {"TableClassSummary": {"TableClass": table_class}}

    off = {"StreamSpecification": {"StreamEnabled": False}, "SSESpecification": {"Enabled": False}}
    tags = [{"Key": "a", "Value": "1"}, {"Key": "b", "Value": "2"}]
    request, description = settings("STANDARD", False, SCHEMA | on_demand(7, 8) | warm(13000, 5000))
    request |= ON_DEMAND | off | {"Tags": tags[:1]}
    description |= {"BillingModeSummary": ON_DEMAND, "LatestStreamArn": ABSENT, "SSEDescription": ABSENT}
    arn = {"ResourceArn": change("CreateTable", "audit", request, description)["TableArn"]}
    binary = {
        "KeySchema": SCHEMA["KeySchema"][:1],
        "AttributeDefinitions": [{"AttributeName": "pk", "AttributeType": "B"}],
    }
    request, description = settings("STANDARD_INFREQUENT_ACCESS", True, binary | provisioned(1, 2))
    change("CreateTable", "other", request | {"BillingMode": "PROVISIONED"}, description)

    case("ListTables", {}, {"TableNames": ["audit", "other"]})
    case("ListTables", {"Limit": 1}, {"TableNames": ["audit"], "LastEvaluatedTableName": "audit"})
    case("ListTables", {"ExclusiveStartTableName": "audit"}, {"TableNames": ["other"]})
    case("TagResource", arn | {"Tags": tags[1:]})
    case("ListTagsOfResource", arn, {"Tags": tags})
    case("UntagResource", arn | {"TagKeys": ["a"]})
    case("ListTagsOfResource", arn, {"Tags": tags[1:]})
    # All tags fit into one page, so no token is valid.
    case("ListTagsOfResource", arn | {"NextToken": "foreign"}, INVALID)

    case("DeleteTable", {"TableName": "other"}, INVALID)
    for request, description in [
        (ON_DEMAND | on_demand(5, 6), {"BillingModeSummary": ON_DEMAND} | on_demand(5, 6)),
        (warm(14000, 6000), warm(14000, 6000)),
        ({"BillingMode": "PROVISIONED"} | provisioned(3, 4), provisioned(3, 4)),
        ({"TableClass": "STANDARD"}, {"TableClassSummary": {"TableClass": "STANDARD"}}),
        ({"DeletionProtectionEnabled": False}, {"DeletionProtectionEnabled": False}),
    ]:
        change("UpdateTable", "other", request, description)
    change("UpdateTable", "audit", *settings("STANDARD_INFREQUENT_ACCESS", True, {}))
    change("UpdateTable", "audit", {"DeletionProtectionEnabled": False}, {"DeletionProtectionEnabled": False})
    # Definitions matter only for new indexes, and there is no stream or encryption to turn off.
    for table, schema in [("audit", SCHEMA), ("other", binary)]:
        definitions = {"AttributeDefinitions": schema["AttributeDefinitions"]}
        change("UpdateTable", table, definitions | {"DeletionProtectionEnabled": False}, definitions)
    case("UpdateTable", TABLE | {"StreamSpecification": off["StreamSpecification"]}, INVALID)
    change("UpdateTable", "audit", {"SSESpecification": off["SSESpecification"]}, {"SSEDescription": ABSENT})
    case("DeleteTable", {"TableName": "other"}, {"TableDescription": {"TableStatus": "DELETING"}})
    case("DescribeTable", {"TableName": "other"}, {"error": "ResourceNotFoundException"})

    recovery = {"PointInTimeRecoveryDescription": {"PointInTimeRecoveryStatus": "DISABLED"}}
    case("DescribeContinuousBackups", TABLE, {"ContinuousBackupsDescription": recovery})
    disable = {"PointInTimeRecoveryEnabled": False, "RecoveryPeriodInDays": 35}
    request = TABLE | {"PointInTimeRecoverySpecification": disable}
    case("UpdateContinuousBackups", request, {"ContinuousBackupsDescription": recovery})
    request = TABLE | {"TimeToLiveSpecification": {"Enabled": False, "AttributeName": "expires"}}
    case("UpdateTimeToLive", request, INVALID | {"message": "TimeToLive is already disabled"})
    case("DescribeKinesisStreamingDestination", TABLE, TABLE | {"KinesisDataStreamDestinations": []})
    case("DescribeTimeToLive", TABLE, {"TimeToLiveDescription": {"TimeToLiveStatus": "DISABLED"}})
    assert case("DescribeLimits", {})["TableMaxReadCapacityUnits"] > 0
    case("DescribeEndpoints", {}, {"Endpoints": [{"Address": ENDPOINT.removeprefix("http://")}]})


def check_write(operation, request, new, returned):
    """Checks a write that replaces `item(1)` with `new`. `returned` maps `ReturnValues` to the attributes."""

    def write(parameters, expected=None):
        send("PutItem", TABLE | {"Item": item(1)})
        is_applied = "error" not in case(operation, TABLE | request | parameters, expected)
        case("GetItem", TABLE | {"Key": key(1)}, {"Item": new if is_applied else item(1)})

    write({}, {"Attributes": ABSENT, "ConsumedCapacity": ABSENT})
    for mode in choices(MODEL.shape_for("ReturnValue")):
        write({"ReturnValues": mode}, {"Attributes": returned[mode]} if mode in returned else INVALID)
    for legacy, holds in [
        *COMPARISONS,
        ({"Value": {"S": "abc"}}, True),
        ({"Value": {"S": "b"}, "Exists": True}, False),
        ({"Exists": False}, False),
    ]:
        write({"Expected": {"text": legacy}}, None if holds else CONDITION_FAILED)
    write({"Expected": ONE_OF_TWO_HOLDS, "ConditionalOperator": "OR"})
    write({"Expected": ONE_OF_TWO_HOLDS, "ConditionalOperator": "AND"}, CONDITION_FAILED)
    if operation == "UpdateItem":
        request = {"Key": key(1), "UpdateExpression": "SET #n = #n + #n"}
    for size, mode, expected in [
        (1, "ALL_OLD", None),
        (2, "ALL_OLD", CONDITION_FAILED | {"Item": item(1)}),
        (2, "NONE", CONDITION_FAILED | {"Item": ABSENT}),
    ]:
        names = {"ExpressionAttributeNames": {"#n": "size"}, "ExpressionAttributeValues": {":n": number(size)}}
        write({"ConditionExpression": "#n = :n", "ReturnValuesOnConditionCheckFailure": mode} | names, expected)


def check_items():
    whole = {"NONE": ABSENT, "ALL_OLD": item(1)}
    new = item(1, size=number(2))
    check_write("PutItem", {"Item": new}, new, whole)
    check_write("DeleteItem", {"Key": key(1)}, ABSENT, whole)
    add = {"Key": key(1), "AttributeUpdates": {"size": {"Action": "ADD", "Value": number(1)}}}
    updated = {"ALL_NEW": new, "UPDATED_OLD": {"size": number(1)}, "UPDATED_NEW": {"size": number(2)}}
    check_write("UpdateItem", add, new, whole | updated)
    updates = {"AttributeUpdates": {"text": {"Action": "DELETE"}, "size": {"Action": "PUT", "Value": number(7)}}}
    left = key(1) | {"size": number(7)}
    case("UpdateItem", TABLE | {"Key": key(1), "ReturnValues": "ALL_NEW"} | updates, {"Attributes": left})

    scalars = {"b": {"B": "AP8="}, "true": {"BOOL": True}, "null": {"NULL": True}, "n": number("1" * 38)}
    sets = {"ss": {"SS": ["a"]}, "ns": {"NS": ["-0.5"]}, "bs": {"BS": ["AA=="]}}
    every_type = item(4, map={"M": scalars}, list={"L": [{"M": sets}]})
    puts = [{"PutRequest": {"Item": one}} for one in [item(1), item(2), item(3), every_type]]
    case("BatchWriteItem", {"RequestItems": {"audit": puts}}, {"UnprocessedItems": {}})
    case("GetItem", TABLE | {"Key": key(4)}, {"Item": every_type})
    case("BatchWriteItem", {"RequestItems": {"audit": [{"DeleteRequest": {"Key": key(4)}}]}})
    for parameters, found in [({}, item(2)), *((projection, projected(2)) for projection in PROJECTIONS)]:
        case("GetItem", TABLE | {"Key": key(2)} | parameters, {"Item": found})
        request = {"RequestItems": {"audit": {"Keys": [key(2), key(4)]} | parameters}}
        case("BatchGetItem", request, {"Responses": {"audit": [found]}, "UnprocessedKeys": {}})


def check_pages(operation, request, legacy_filter):
    def page(parameters, sort_keys, **expected):
        expected = {"Items": list(map(item, sort_keys)), "Count": len(sort_keys)} | expected
        case(operation, TABLE | request | parameters, expected)

    page({}, [1, 2, 3], LastEvaluatedKey=ABSENT)
    page({"Limit": 2}, [1, 2], LastEvaluatedKey=key(2))
    page({"ExclusiveStartKey": key(2)}, [3])
    no_index = INVALID | {"message": "The table does not have the specified index: sizes"}
    case(operation, TABLE | request | {"IndexName": "sizes"}, no_index)
    page({"Select": "ALL_ATTRIBUTES"}, [1, 2, 3])
    page({"Select": "COUNT"}, [1, 2, 3], Items=ABSENT)
    case(operation, TABLE | request | {"Select": "ALL_PROJECTED_ATTRIBUTES"}, INVALID)
    page({"Select": "SPECIFIC_ATTRIBUTES"} | PROJECTIONS[1], [1, 2, 3], Items=list(map(projected, [1, 2, 3])))
    for legacy, holds in COMPARISONS:
        page({legacy_filter: {"text": legacy}}, [1, 2, 3] if holds else [], ScannedCount=3)
    page({legacy_filter: ONE_OF_TWO_HOLDS, "ConditionalOperator": "OR"}, [1, 2, 3])
    page({legacy_filter: ONE_OF_TWO_HOLDS, "ConditionalOperator": "AND"}, [])
    request = {"KeyConditionExpression": "pk = :p"} if operation == "Query" else {}
    values = {"ExpressionAttributeValues": {":p": {"S": "p"}, ":n": number(2)}}
    page({"FilterExpression": "#n IN (:n, :p)"} | PROJECTION | values, [2], Items=[projected(2)], ScannedCount=3)


def check_queries():
    check_pages("Query", PARTITION, "QueryFilter")
    check_pages("Scan", {}, "ScanFilter")
    for is_forward, order in [(True, [1, 2, 3]), (False, [3, 2, 1])]:
        case("Query", TABLE | PARTITION | {"ScanIndexForward": is_forward}, {"Items": list(map(item, order))})
    ranges = {"EQ": [2], "LE": [1, 2], "LT": [1], "GE": [2, 3], "GT": [3], "BETWEEN": [2]}
    # The sort key is a number, so `BEGINS_WITH` is invalid as well.
    for operator in choices(MODEL.shape_for("ComparisonOperator")):
        operands = [number(2)] * {"BETWEEN": 2, "NULL": 0, "NOT_NULL": 0}.get(operator, 1)
        conditions = PARTITION["KeyConditions"] | {"sk": comparison(operator) | {"AttributeValueList": operands}}
        expected = {"Items": list(map(item, ranges[operator]))} if operator in ranges else INVALID
        case("Query", TABLE | {"KeyConditions": conditions}, expected)
    counts = [case("Scan", TABLE | {"TotalSegments": 3, "Segment": segment})["Count"] for segment in range(3)]
    assert sorted(counts) == [0, 0, 3], counts


def check_indexes():
    def index(name, keys, projection):
        schema = [{"AttributeName": name, "KeyType": kind} for name, kind in zip(keys.split(), ["HASH", "RANGE"])]
        included = {"NonKeyAttributes": ["text"]} if projection == "INCLUDE" else {}
        return {"IndexName": name, "KeySchema": schema, "Projection": {"ProjectionType": projection} | included}

    def check_reads(table, name, projection):
        """The order of `size` is the reverse of that of `sk`."""
        omitted = {"ALL": [], "INCLUDE": ["more"], "KEYS_ONLY": ["more", "text"]}[projection]
        found = [{name: value for name, value in one.items() if name not in omitted} for one in reversed(items)]
        request = table | {"IndexName": name, "Select": "ALL_PROJECTED_ATTRIBUTES"}
        case("Query", request | PARTITION, {"Items": found})
        case("Scan", request, {"Items": found})

    def describe(table, indexes):
        indexes = [one | {"IndexStatus": "ACTIVE"} for one in indexes]
        wait_for("DescribeTable", table, {"Table": {"GlobalSecondaryIndexes": indexes or ABSENT}})

    def update(table, action, request, **parameters):
        case("UpdateTable", table | {"GlobalSecondaryIndexUpdates": [{action: request}]} | parameters)

    def create(table, request):
        case("CreateTable", table | SCHEMA | request)
        for one in items:
            case("PutItem", table | {"Item": one})

    items = [item(sort_key, size=number(-sort_key), more=number(0)) for sort_key in [1, 2]]
    sizes = [{"AttributeName": "size", "AttributeType": "N"}]
    definitions = {"AttributeDefinitions": SCHEMA["AttributeDefinitions"] + sizes}
    projections = choices(MODEL.shape_for("ProjectionType"))
    table = {"TableName": "indexed"}
    local = [index(f"local-{kind}", "pk size", kind) for kind in projections]
    shared = [index(f"global-{kind}", "pk size", kind) | on_demand(1, 2) | warm(13000, 5000) for kind in projections]
    create(table, definitions | ON_DEMAND | {"LocalSecondaryIndexes": local, "GlobalSecondaryIndexes": shared})
    case("DescribeTable", table, {"Table": {"LocalSecondaryIndexes": local, "GlobalSecondaryIndexes": shared}})
    for one in local + shared:
        check_reads(table, one["IndexName"], one["Projection"]["ProjectionType"])
    changes = on_demand(3, 4) | warm(14000, 6000)
    update(table, "Update", {"IndexName": shared[0]["IndexName"]} | changes)
    describe(table, [shared[0] | changes, *shared[1:]])

    # The backfills of these tables run at the same time.
    added = {}
    for kind in projections:
        is_provisioned = kind == "ALL"
        table = {"TableName": f"backfilled-{kind}"}
        settings = provisioned(1, 2) if is_provisioned else on_demand(1, 2) | warm(13000, 5000)
        added[kind] = table, index("added", "pk size", kind) | settings
        create(table, provisioned(5, 5) if is_provisioned else ON_DEMAND)
        update(table, "Create", added[kind][1], **definitions)
    for kind, (table, one) in added.items():
        describe(table, [one])
        check_reads(table, "added", kind)
    table, one = added["ALL"]
    update(table, "Update", {"IndexName": "added"} | provisioned(3, 4))
    describe(table, [one | provisioned(3, 4)])
    update(table, "Delete", {"IndexName": "added"})
    describe(table, [])
    table = {"TableName": "provisioned"}
    create(table, definitions | provisioned(5, 5) | {"GlobalSecondaryIndexes": [one]})
    describe(table, [one])


def check_transactions():
    def transact(action, expected=None, **parameters):
        """Also writes `item(9)`, which shows whether the transaction was applied."""
        send("PutItem", TABLE | {"Item": item(1)})
        send("DeleteItem", TABLE | {"Key": key(9)})
        actions = [action, {"Put": TABLE | {"Item": item(9)}}]
        case("TransactWriteItems", {"TransactItems": actions} | parameters, expected)

    def expect(*items):
        gets = [{"Get": TABLE | {"Key": key(sort_key)}} for sort_key in [1, 9]]
        case("TransactGetItems", {"TransactItems": gets}, {"Responses": [{"Item": one} for one in items]})

    doubled = item(1, size=number(2))
    for name, request, new in [
        ("Put", {"Item": doubled}, doubled),
        ("Update", {"Key": key(1), "UpdateExpression": "SET #n = #n + #n"}, doubled),
        ("Delete", {"Key": key(1)}, ABSENT),
        ("ConditionCheck", {"Key": key(1)}, item(1)),
    ]:
        for size, mode, old in [(1, "NONE", None), (2, "ALL_OLD", item(1)), (2, "NONE", ABSENT)]:
            condition = {"ConditionExpression": "#n = :n", "ReturnValuesOnConditionCheckFailure": mode}
            condition |= {"ExpressionAttributeNames": {"#n": "size"}, "ExpressionAttributeValues": {":n": number(size)}}
            reasons = [{"Code": "ConditionalCheckFailed", "Item": old}, {"Code": "None"}]
            canceled = {"error": "TransactionCanceledException", "CancellationReasons": reasons}
            transact({name: TABLE | request | condition}, old and canceled)
            expect(*([item(1), ABSENT] if old else [new, item(9)]))
    # Only the first request with a token is applied.
    for expected in [(doubled, item(9)), (item(1), ABSENT)]:
        transact({"Put": TABLE | {"Item": doubled}}, ClientRequestToken="once")
        expect(*expected)
    mismatch = {"error": "IdempotentParameterMismatchException"}
    transact({"Delete": TABLE | {"Key": key(1)}}, mismatch, ClientRequestToken="once")
    get = {"Get": TABLE | {"Key": key(2)} | PROJECTION}
    case("TransactGetItems", {"TransactItems": [get]}, {"Responses": [{"Item": projected(2)}]})


def check_streams():
    def specification(view):
        return {"StreamSpecification": {"StreamEnabled": True, "StreamViewType": view}}

    def read(shard, kind, expected=None, position=None, **limit):
        iterator = case("GetShardIterator", shard | {"ShardIteratorType": kind} | (position or {}))
        return case("GetRecords", iterator | limit, None if expected is None else {"Records": expected})["Records"]

    def check_view(table, description, view, **status):
        """Returns the stream, its shards, the shard that has changed, and its records."""
        stream = {"StreamArn": description["TableDescription"]["LatestStreamArn"]}
        for one in [old, new]:
            send("PutItem", table | {"Item": one})
        send("DeleteItem", table | {"Key": key(1)})
        expected = table | {"StreamViewType": view, "KeySchema": SCHEMA["KeySchema"]} | status
        shards = case("DescribeStream", stream, {"StreamDescription": expected})["StreamDescription"]["Shards"]
        shards = [stream | {"ShardId": shard["ShardId"]} for shard in shards]
        shard = next(shard for shard in shards if read(shard, "TRIM_HORIZON"))
        expected = []
        for name, before, after in [("INSERT", ABSENT, old), ("MODIFY", old, new), ("REMOVE", new, ABSENT)]:
            images = {"OldImage": before if "OLD" in view else ABSENT, "NewImage": after if "NEW" in view else ABSENT}
            expected.append({"eventName": name, "dynamodb": {"Keys": key(1), "StreamViewType": view} | images})
        return stream, shards, shard, read(shard, "TRIM_HORIZON", expected)

    old, new = item(1), item(1, size=number(2))
    views = choices(MODEL.shape_for("StreamViewType"))
    for view, next_view in zip(views, views[1:] + views[:1]):
        table = {"TableName": f"streamed-{view}"}
        description = case("CreateTable", table | SCHEMA | ON_DEMAND | specification(view))
        check_view(table, description, view, StreamStatus="ENABLED")
        case("UpdateTable", table | {"StreamSpecification": {"StreamEnabled": False}})
        description = case("UpdateTable", table | specification(next_view))
        stream, shards, shard, records = check_view(table, description, next_view)
    wait_for("DescribeStream", stream, {"StreamDescription": {"StreamStatus": "ENABLED"}})

    second = {"SequenceNumber": records[1]["dynamodb"]["SequenceNumber"]}
    read(shard, "AT_SEQUENCE_NUMBER", records[1:], second)
    read(shard, "AFTER_SEQUENCE_NUMBER", records[2:], second)
    read(shard, "LATEST", [])
    read(shard, "TRIM_HORIZON", records[:2], Limit=2)

    ids = [{"ShardId": shard["ShardId"]} for shard in shards]
    for request, expected in [
        ({"Limit": 2}, {"Shards": ids[:2], "LastEvaluatedShardId": ids[1]["ShardId"]}),
        ({"ExclusiveStartShardId": ids[1]["ShardId"]}, {"Shards": ids[2:], "LastEvaluatedShardId": ABSENT}),
        # Shards are never split.
        ({"ShardFilter": {"Type": "CHILD_SHARDS"} | ids[0]}, {"Shards": []}),
    ]:
        case("DescribeStream", stream | request, {"StreamDescription": expected})
    streams = case("ListStreams", {})["Streams"]
    assert len(streams) == 2 * len(views), streams
    case("ListStreams", table, {"Streams": [table, table]})
    case("ListStreams", {"Limit": 1}, {"Streams": streams[:1], "LastEvaluatedStreamArn": streams[0]["StreamArn"]})
    case("ListStreams", {"ExclusiveStartStreamArn": streams[0]["StreamArn"]}, {"Streams": streams[1:]})


def check_expiry():
    def switch(is_enabled, description):
        specification = {"TimeToLiveSpecification": {"Enabled": is_enabled, "AttributeName": "expires"}}
        case("UpdateTimeToLive", TABLE | specification, specification)
        case("DescribeTimeToLive", TABLE, {"TimeToLiveDescription": description})

    case("PutItem", TABLE | {"Item": item(9, expires=number(int(time.time()) - 600))})
    switch(True, {"TimeToLiveStatus": "ENABLED", "AttributeName": "expires"})
    wait_for("GetItem", TABLE | {"Key": key(9)}, {"Item": ABSENT})
    switch(False, {"TimeToLiveStatus": "DISABLED"})


def check_capacity():
    reads = {"GetItem": TABLE | {"Key": key(2)}, "Query": TABLE | PARTITION, "Scan": TABLE}
    writes = {name: valid_requests[name] for name in ["DeleteItem", "PutItem", "UpdateItem"]}
    writes["BatchWriteItem"] = {"RequestItems": {"audit": [{"PutRequest": {"Item": item(1)}}]}}
    requests = [(operation, request, 1) for operation, request in writes.items()]
    writes["TransactWriteItems"] = {"TransactItems": [{"Put": TABLE | {"Item": item(1)}}]}
    requests.append(("TransactWriteItems", writes["TransactWriteItems"], 2))
    requests.append(("TransactGetItems", {"TransactItems": [{"Get": reads["GetItem"]}]}, 2))
    for is_consistent, units in [(True, 1), (False, 0.5)]:
        consistency = {"ConsistentRead": is_consistent}
        requests += [(operation, request | consistency, units) for operation, request in reads.items()]
        requests.append(("BatchGetItem", {"RequestItems": {"audit": {"Keys": [key(2)]} | consistency}}, units))
    for operation, request, units in requests:
        total = {"CapacityUnits": units}
        for mode, table in [("TOTAL", ABSENT), ("INDEXES", total)]:
            consumed = TABLE | total | {"Table": table}
            expected = {"ConsumedCapacity": [consumed] if operation.startswith(("Batch", "Transact")) else consumed}
            case(operation, request | {"ReturnConsumedCapacity": mode}, expected)
        case(operation, request | {"ReturnConsumedCapacity": "NONE"}, {"ConsumedCapacity": ABSENT})
    # Only tables with a local index have item collections.
    collection = {"ItemCollectionKey": {"pk": {"S": "p"}}}
    for operation, request in writes.items():
        assert not case(operation, request | {"ReturnItemCollectionMetrics": "SIZE"}).get("ItemCollectionMetrics")
        request = json.loads(json.dumps(request).replace('"audit"', '"indexed"'))
        metrics = collection if operation.endswith("Item") and "Batch" not in operation else {"indexed": [collection]}
        for mode, expected in [("SIZE", metrics), ("NONE", ABSENT)]:
            case(operation, request | {"ReturnItemCollectionMetrics": mode}, {"ItemCollectionMetrics": expected})


def minimal(shape):
    """Returns a value with as few members as possible."""
    if shape.type_name == "structure":
        return {name: minimal(shape.members[name]) for name in shape.required_members}
    if shape.type_name == "list":
        return [minimal(shape.member)]
    if choices(shape):
        return choices(shape)[0]
    return {"map": {}, "string": "audit"}.get(shape.type_name, 1)


def variants(path, shape, base):
    """Yields a path and a variant of `base` for each leaf and its choices, and for an unknown member at each level."""
    if shape.name == "AttributeValue":
        yield path, number(1)
    elif shape.type_name == "structure":
        base = base or minimal(shape)
        yield f"{path}.Unknown", base | {"Unknown": 1}
        for name, member in shape.members.items():
            yield from ((leaf, base | {name: new}) for leaf, new in variants(f"{path}.{name}", member, base.get(name)))
    elif shape.type_name == "list":
        yield from ((leaf, [new]) for leaf, new in variants(path, shape.member, base[0] if base else None))
    elif shape.type_name == "map":
        name, old = next(iter((base or {"audit": None}).items()))
        yield from ((leaf, {name: new}) for leaf, new in variants(path, shape.value, old))
    elif choices(shape):
        yield from ((f"{path}={choice}", choice) for choice in choices(shape))
    else:
        yield path, minimal(shape)


def expect_refusal(operation, path, request):
    """The message must name the operation or, in a supported one, a parameter on the path."""
    found = send(operation, request)
    message = found.get("message", "")
    names = re.findall(r"\.(\w+)", path) or [operation]
    if not ("not supported by Quorate" in message and set(names) & set(re.findall(r"\w+", message))):
        problems.append(f"{path} is not refused by name: {found}")


def check_refusals():
    def state():
        reads = ["ListTables", "DescribeTable", "DescribeTimeToLive", "ListTagsOfResource", "Scan"]
        responses = json.dumps([send(operation, valid_requests[operation]) for operation in reads])
        # The sweeper updates these at any time.
        return re.sub(r'"(ItemCount|TableSizeBytes)": \d+', "", responses)

    manual = (pathlib.Path(__file__).parents[4] / "src/docs/guide/dynamodb.md").read_text()
    table = manual.split("\n## Operations\n")[1].split("\n#")[0]
    supported = set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\|(.*?)\|", table, re.MULTILINE))))
    assert supported == set(valid_requests), f"the manual and the cases differ in {supported ^ set(valid_requests)}"
    # If one of these requests were accepted, it would change the state.
    valid_requests["CreateTable"] = {"TableName": "refused"} | SCHEMA | ON_DEMAND
    valid_requests["UpdateTable"] = TABLE | {"DeletionProtectionEnabled": True}
    valid_requests["DeleteTable"] = TABLE
    before, refused = state(), 0
    for operation in OPERATIONS:
        shape = OPERATIONS[operation].input_shape
        is_supported = operation in supported
        requests = (
            variants(operation, shape, valid_requests[operation]) if is_supported else [(operation, minimal(shape))]
        )
        for path, request in requests:
            if path not in covered:
                expect_refusal(operation, path, request)
                refused += 1
    if state() != before:
        problems.append("a refused request changed something")
    print(f"{len(supported)} operations and {len(covered)} parameters are honored; {refused} requests were refused")


checks = [check_tables, check_items, check_queries, check_expiry, check_indexes, check_transactions, check_streams]
for check in [*checks, check_capacity, check_refusals]:
    try:
        check()
    except Exception as error:
        raise AssertionError("\n".join(problems)) from error
assert not problems, "\n".join(problems)
