"""Follows sessions through their life on a cluster of three nodes."""

import uuid

from cluster import HTTP, Cluster, error_code, policy, post_form, refused, role, statement, table, wait_for

OBJECT = {"Bucket": "lake", "Key": "raw/a"}
ITEM = {"TableName": "orders", "Key": {"id": {"S": "a"}}}
RAW = policy(statement("Allow", ["s3:GetObject", "s3:PutObject"], "lake/raw/*"))


def read(key, node=0):
    """Returns the code of the error of a download, or `None`."""
    return error_code(cluster.client("s3", key, node).get_object, **OBJECT)


def presigned_requests(key, node, name="raw/a"):
    """Returns the responses to an upload by URL and by form, and to a download by URL, in both signature versions."""
    responses = []
    for config, marker in ({}, "AWSAccessKeyId"), ({"signature_version": "s3v4"}, "X-Amz-Credential"):
        s3 = cluster.client("s3", key, node, **config)
        put, get = (s3.generate_presigned_url(call, OBJECT | {"Key": name}) for call in ("put_object", "get_object"))
        form = s3.generate_presigned_post("lake", name)
        assert marker in get and marker.lower() in map(str.lower, form["fields"]), "boto3 chose another version"
        responses += [HTTP.request("PUT", put, body=b"url"), post_form(form), HTTP.request("GET", get)]
    return responses


def assert_works(plain, narrowed):
    for node in cluster.nodes:
        cluster.client("dynamodb", plain, node).get_item(**ITEM)
        for key in plain, narrowed:
            assert read(key, node) is None
        responses = presigned_requests(narrowed, node)
        found = [(response.status, response.data) for response in responses]
        assert found == [(200, b""), (204, b""), (200, b"form")] * 2, found
        for response in presigned_requests(narrowed, node, "raw-private/a"):
            assert response.status == 403 and b"session policy" in response.data, response.data


def assert_ended(key):
    for node in cluster.nodes:
        assert read(key, node) == "InvalidToken"
        refused("UnrecognizedClientException", cluster.client("dynamodb", key, node).get_item, **ITEM)
        refused("InvalidClientTokenId", cluster.client("sts", key, node).get_caller_identity)
    for response in presigned_requests(key, 0):
        assert b"<Code>InvalidToken<" in response.data, response.data


def check_sts(parent):
    for listener in "s3", "dynamodb":
        sts = cluster.client("sts", parent, listener=listener)
        assert sts.get_caller_identity()["Arn"] == "arn:aws:iam::000000000000:user/etl"
        session = cluster.session_of(sts.assume_role(RoleArn=role("etl"), RoleSessionName=listener))
        assert role("etl") in refused("AccessDenied", sts.assume_role, RoleArn=role("owner"), RoleSessionName="test")
        assert "GetSessionToken" in refused("InvalidAction", sts.get_session_token)
        sts = cluster.client("sts", session, node=1, listener=listener)
        assert sts.get_caller_identity()["Arn"] == f"arn:aws:sts::000000000000:assumed-role/etl/{listener}"
        refused("AccessDenied", sts.assume_role, RoleArn=role("etl"), RoleSessionName="chained")


def check_tokens_are_not_interchangeable(parent, plain, narrowed):
    assert read(narrowed._replace(token=None)) == "InvalidAccessKeyId"
    assert read(narrowed._replace(secret=plain.secret)) == "SignatureDoesNotMatch"
    assert read(parent._replace(token=plain.token)) == "InvalidToken"
    changed = narrowed.token[:-9] + ("A" if narrowed.token[-9] != "A" else "B") + narrowed.token[-8:]
    for token in plain.token, narrowed.token[:-4], changed:
        assert read(narrowed._replace(token=token)) == "InvalidToken"


def check_nothing_is_stored(parent, owner):
    """Background jobs write a few rows at any time, so the sessions must outnumber those."""
    sessions = 100

    def writes():
        return cluster.metric("quorate_quorum_seconds_count", '"put"')

    def write_ten_rows(first):
        """Returns the number of writes since `first`, once it shows these. The shards report it with a delay."""
        for number in range(10):
            owner.put_object_tagging(**OBJECT, Tagging={"TagSet": [{"Key": "number", "Value": str(number)}]})
        wait_for("the metric counts rows", lambda: writes() - first >= 10)
        return writes() - first

    def stored():
        wait_for("the audit entries are stored", lambda: cluster.metric("quorate_audit_entries_queued") == 0)
        return [cluster.run(f"{command} --json") for command in ("access list", "access key list", "audit")]

    write_ten_rows(writes())
    before = stored()
    first = writes()
    for number in range(sessions):
        cluster.assume(parent, "etl", RAW, node=number % 3)
    written = write_ten_rows(first) - 10
    assert written < sessions / 2, f"{written} writes for {sessions} sessions"
    assert stored() == before


def check_retries(parent, owner):
    """An SDK can renew its session between two attempts. The same ID from another parent is another request."""
    invocation = str(uuid.uuid4())
    update = ITEM | {"UpdateExpression": "ADD changes :one", "ExpressionAttributeValues": {":one": {"N": "1"}}}
    for node, (key, attempt, applied) in enumerate([(parent, 1, 1), (parent, 2, 1), (cluster.add_key("etl"), 2, 2)]):
        session = cluster.assume(key, "etl")
        headers = {"amz-sdk-invocation-id": invocation, "amz-sdk-request": f"attempt={attempt}; max=3"}
        assert cluster.dynamodb(session, "UpdateItem", update, headers, node) == (None, {})
        item = cluster.client("dynamodb", parent).get_item(**ITEM, ConsistentRead=True)["Item"]
        assert item["changes"] == {"N": str(applied)}, (node, item)
        assert cluster.send("s3", session, "PUT", "/lake/raw/retried", b"content", headers, node).status == 200
        assert len(owner.list_object_versions(Bucket="lake", Prefix="raw/retried")["Versions"]) == applied, node


def check_rate_quota():
    parent = cluster.add_key("limited", "read bucket:lake")
    sessions = [cluster.assume(parent, "limited") for _ in range(30)]
    cluster.run("quota set principal:limited 1")
    # Each session sends one request, which a quota of its own would admit.
    responses = [cluster.send("s3", session, "GET", "/lake/raw/a") for session in sessions]
    assert any(b"<Code>SlowDown<" in response.data for response in responses)
    arguments = {"RoleArn": role("limited"), "RoleSessionName": "test"}
    assert "Throttling" in [error_code(cluster.client("sts", parent).assume_role, **arguments) for _ in range(30)]


def check_access_log(parent):
    fields = {"principal": "client etl", "parent": parent.id}
    cluster.access_log(0, operation="AssumeRole", session="narrowed", **fields)
    cluster.access_log(1, operation="GetItem", session="plain", **fields)
    assert "subject" not in cluster.access_log(2, operation="GetObject", session="narrowed", **fields)
    assert "session" not in cluster.access_log(0, operation="CreateBucket")


with Cluster(network=171, nodes=3) as cluster:
    cluster.create()
    owner_key = cluster.add_key("owner", "admin bucket:* dynamodb:*")
    owner = cluster.client("s3", owner_key)
    owner.create_bucket(Bucket="lake")
    owner.put_bucket_versioning(Bucket="lake", VersioningConfiguration={"Status": "Enabled"})
    owner.put_object(**OBJECT)
    cluster.client("dynamodb", owner_key).create_table(**table("orders"))
    parent = cluster.add_key("etl", "write bucket:lake dynamodb:orders")

    check_nothing_is_stored(parent, owner)
    plain = cluster.assume(parent, "etl", name="plain")
    narrowed = cluster.assume(parent, "etl", RAW, name="narrowed")
    assert_works(plain, narrowed)
    check_access_log(parent)
    check_sts(parent)
    check_tokens_are_not_interchangeable(parent, plain, narrowed)
    check_retries(parent, owner)
    check_rate_quota()

    cluster.kill()
    cluster.start()
    cluster.wait_ready()
    for node in cluster.nodes:
        wait_for("the node serves its clients", lambda node=node: read(parent, node) is None)
    assert_works(plain, narrowed)

    # Each node has now cached both sessions, and must still apply every change.
    cluster.run("access grant etl read bucket:lake")
    cluster.run("access revoke etl dynamodb:orders")
    for node in cluster.nodes:
        refused("AccessDeniedException", cluster.client("dynamodb", plain, node).get_item, **ITEM)
        for key in plain, narrowed:
            assert read(key, node) is None
            refused("AccessDenied", cluster.client("s3", key, node).put_object, **OBJECT)

    other_parent = cluster.add_key("etl")
    oldest = cluster.assume(other_parent, "etl")
    cluster.run(f"access key revoke {parent.id}")
    assert_ended(plain)
    assert_ended(narrowed)

    rotate = f"cluster rotate-tokens {cluster.address('control')} --timeout 60s"
    cluster.run(rotate)
    newer = cluster.assume(other_parent, "etl")
    assert [read(oldest, node) for node in cluster.nodes] == [None] * 3
    cluster.run(rotate)
    assert_ended(oldest)
    assert [read(newer, node) for node in cluster.nodes] == [None] * 3

    traces = cluster.run("trace --json")
    assert traces and not [secret for secret in cluster.secrets if secret in traces], traces
