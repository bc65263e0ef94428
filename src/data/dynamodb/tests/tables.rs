//! Tests of the operations on tables, and of the steps that all operations share.

use quorate_protocol::access::AccessLevel;
use serde_json::{Value as Json, json};

use super::items::cluster;
use super::{ACCOUNT, ADMIN, REGION, TestCluster, TestRequester, create_table_request, with};
use crate::{ErrorKind, Operation};

pub(super) fn arn(name: &str) -> String {
    format!("arn:aws:dynamodb:{REGION}:{ACCOUNT}:table/{name}")
}

pub(super) fn capacity(read: i64, write: i64) -> Json {
    json!({"ReadCapacityUnits": read, "WriteCapacityUnits": write})
}

pub(super) fn describe(cluster: &TestCluster) -> Json {
    cluster.call("DescribeTable", json!({"TableName": "things"})).unwrap()["Table"].take()
}

#[track_caller]
pub(super) fn assert_invalid(cluster: &TestCluster, operation: &str, request: &Json, message: &str) {
    let error = cluster.call(operation, request.clone()).expect_err(&request.to_string());
    assert!(error.kind == ErrorKind::Validation && error.message.contains(message), "{request}: {error:?}");
}

#[test]
fn target_names_an_operation_of_the_right_service() {
    let cluster = TestCluster::new();
    for (position, &operation) in Operation::ALL.iter().enumerate() {
        assert_eq!(operation as usize, position);
        let targets =
            ["DynamoDB_20120810", "DynamoDBStreams_20120810"].map(|service| format!("{service}.{}", operation.name()));
        assert_eq!(targets.iter().filter(|target| Operation::from_target(target) == Ok(operation)).count(), 1);
        let error = cluster.call(operation.name(), json!({"Surprise": 1})).unwrap_err();
        let refused = if operation.is_supported() { "Surprise" } else { operation.name() };
        assert!(error.kind == ErrorKind::Validation && error.message.contains(refused), "{operation:?}: {error:?}");
    }
    for target in
        ["", "GetItem", "DynamoDB_20111205.GetItem", "DynamoDB_20120810.getitem", "DynamoDB_20120810.GetRecords"]
    {
        assert_eq!(Operation::from_target(target).unwrap_err().kind, ErrorKind::UnknownOperation, "{target}");
    }
}

#[test]
fn request_without_the_grant_or_with_a_foreign_arn_does_no_work() {
    let cluster = cluster();
    let backups = json!({"PointInTimeRecoverySpecification": {"PointInTimeRecoveryEnabled": false}});
    let ttl = json!({"TimeToLiveSpecification": {"Enabled": false, "AttributeName": "t"}});
    let cases = [
        ("CreateTable", "TableName", create_table_request("", ("pk", "S"), None), AccessLevel::Admin),
        ("UpdateTable", "TableName", json!({"TableClass": "STANDARD"}), AccessLevel::Admin),
        ("DeleteTable", "TableName", json!({}), AccessLevel::Admin),
        ("TagResource", "ResourceArn", json!({"Tags": [{"Key": "k", "Value": ""}]}), AccessLevel::Admin),
        ("UntagResource", "ResourceArn", json!({"TagKeys": ["k"]}), AccessLevel::Admin),
        ("UpdateTimeToLive", "TableName", ttl, AccessLevel::Admin),
        ("UpdateContinuousBackups", "TableName", backups, AccessLevel::Admin),
        ("DescribeTable", "TableName", json!({}), AccessLevel::Read),
        ("ListTagsOfResource", "ResourceArn", json!({}), AccessLevel::Read),
        ("DescribeTimeToLive", "TableName", json!({}), AccessLevel::Read),
        ("DescribeContinuousBackups", "TableName", json!({}), AccessLevel::Read),
        ("DescribeKinesisStreamingDestination", "TableName", json!({}), AccessLevel::Read),
        ("Scan", "TableName", json!({}), AccessLevel::Read),
    ];
    for (operation, parameter, request, level) in cases {
        let call = |prefix, level, table: String| {
            let request = with(request.clone(), &json!({parameter: table}));
            cluster.take_requests();
            let result = cluster.call_as(&TestRequester { prefix, level, ..ADMIN }, operation, request);
            cluster.take_requests().is_empty().then(|| result.unwrap_err().kind)
        };
        let own = arn("things");
        assert_eq!(call("other", AccessLevel::Admin, own.clone()), Some(ErrorKind::AccessDenied), "{operation}");
        assert_eq!(call("", level, own.replace(ACCOUNT, "210987654321")), Some(ErrorKind::AccessDenied), "{operation}");
        assert_eq!(call("", level, own.replace(REGION, "eu-west-1")), Some(ErrorKind::Validation), "{operation}");
        let foreign = own.replace(REGION, "eu-west-1");
        assert_eq!(call("other", level, foreign), Some(ErrorKind::AccessDenied), "{operation}");
        assert_eq!(call("", level, own.clone() + "/index/i"), Some(ErrorKind::Validation), "{operation}");
        if level == AccessLevel::Admin {
            assert_eq!(call("", AccessLevel::Write, own.clone()), Some(ErrorKind::AccessDenied), "{operation}");
        }
        assert_eq!(call("things", level, own), None, "{operation}");
    }
}

#[test]
fn created_table_is_active_at_once_and_echoes_its_settings() {
    let cluster = TestCluster::new();
    let request = with(
        create_table_request(&arn("things"), ("pk", "B"), Some(("sk", "N"))),
        &json!({
            "OnDemandThroughput": {"MaxReadRequestUnits": 7},
            "WarmThroughput": {"WriteUnitsPerSecond": 5_000},
            "TableClass": "STANDARD_INFREQUENT_ACCESS",
            "DeletionProtectionEnabled": true,
            "StreamSpecification": {"StreamEnabled": false},
            "SSESpecification": {"Enabled": false},
            "Tags": [],
        }),
    );
    let created = cluster.call("CreateTable", request.clone()).unwrap()["TableDescription"].take();
    let expected = json!({
        "TableName": "things",
        "TableArn": arn("things"),
        "TableId": cluster.definition("things").id.to_string(),
        "TableStatus": "CREATING",
        "CreationDateTime": 1_700_000_000,
        "AttributeDefinitions": request["AttributeDefinitions"],
        "KeySchema": request["KeySchema"],
        "ItemCount": 0,
        "TableSizeBytes": 0,
        "ProvisionedThroughput": with(capacity(0, 0), &json!({"NumberOfDecreasesToday": 0})),
        "BillingModeSummary": {"BillingMode": "PAY_PER_REQUEST", "LastUpdateToPayPerRequestDateTime": 1_700_000_000},
        "OnDemandThroughput": {"MaxReadRequestUnits": 7},
        "WarmThroughput": {"ReadUnitsPerSecond": 12_000, "WriteUnitsPerSecond": 5_000, "Status": "ACTIVE"},
        "TableClassSummary": {"TableClass": "STANDARD_INFREQUENT_ACCESS"},
        "DeletionProtectionEnabled": true,
    });
    assert_eq!(created, expected);
    assert_eq!(describe(&cluster), with(expected, &json!({"TableStatus": "ACTIVE"})));
    assert_eq!(cluster.call("CreateTable", request).unwrap_err().kind, ErrorKind::ResourceInUse);

    let table = json!({"TableName": "things"});
    assert_invalid(&cluster, "DeleteTable", &table, "protected against deletion");
    cluster.call("UpdateTable", json!({"TableName": "things", "DeletionProtectionEnabled": false})).unwrap();
    let deleted = &cluster.call("DeleteTable", table.clone()).unwrap()["TableDescription"];
    assert_eq!([&deleted["TableStatus"], &deleted["KeySchema"]], [&json!("DELETING"), &Json::Null]);
    for operation in ["DescribeTable", "DeleteTable", "DescribeTimeToLive"] {
        let error = cluster.call(operation, table.clone()).unwrap_err();
        assert_eq!(error.kind, ErrorKind::ResourceNotFound);
        assert_eq!(error.message, "Requested resource not found: Table: things not found");
    }
    assert_eq!(cluster.call("DescribeContinuousBackups", table).unwrap_err().kind, ErrorKind::TableNotFound);
}

#[test]
fn invalid_or_unsupported_definition_creates_nothing() {
    let cluster = TestCluster::new();
    let keys = |keys: &[(&str, &str)]| {
        let keys: Vec<_> = keys.iter().map(|(name, role)| json!({"AttributeName": name, "KeyType": role})).collect();
        json!({"KeySchema": keys})
    };
    let attribute = |name: &str, kind| json!({"AttributeName": name, "AttributeType": kind});
    let provisioned = |read, write| json!({"BillingMode": null, "ProvisionedThroughput": capacity(read, write)});
    let tag = |key: &str, value: &str| json!({"Key": key, "Value": value});
    let cases = [
        (json!({"TableName": null}), "The parameter 'TableName' is required"),
        (
            json!({"TableName": "ab"}),
            "'ab' at 'tableName' failed to satisfy constraint: Member must have length greater",
        ),
        (json!({"TableName": "a".repeat(256)}), "less than or equal to 255"),
        (json!({"TableName": "a b"}), "regular expression pattern: [a-zA-Z0-9_.-]+"),
        (json!({"KeySchema": null}), "Value null at 'keySchema'"),
        (json!({"AttributeDefinitions": null}), "Value null at 'attributeDefinitions'"),
        (keys(&[]), "Value '[]' at 'keySchema'"),
        (keys(&[("a", "HASH"), ("b", "RANGE"), ("c", "RANGE")]), "keyType=RANGE)]' at 'keySchema'"),
        (keys(&[("a", "HASH"); 201]), "more than 200 attributes"),
        (keys(&[("a", "ROUND")]), "'keySchema.1.member.keyType' failed"),
        (keys(&[("", "HASH")]), "'keySchema.1.member.attributeName' failed"),
        (keys(&[("a", "RANGE"), ("b", "HASH")]), "The first KeySchemaElement is not a HASH"),
        (keys(&[("a", "HASH"), ("b", "HASH")]), "The second KeySchemaElement is not a RANGE"),
        (keys(&[("a", "HASH"), ("a", "RANGE")]), "have the same name"),
        (keys(&[("a", "HASH"), ("c", "RANGE")]), "Keys: [a, c], AttributeDefinitions: [a, b]"),
        (keys(&[("a", "HASH")]), "does not exactly match"),
        (json!({"AttributeDefinitions": [attribute("a", "S")]}), "Some index key attribute have no definition"),
        (json!({"AttributeDefinitions": [attribute("a", "BOOL")]}), "enum value set: [B, N, S]"),
        (json!({"BillingMode": null}), "must both be specified when BillingMode is PROVISIONED"),
        (json!({"ProvisionedThroughput": capacity(1, 1)}), "Neither ReadCapacityUnits nor"),
        (provisioned(0, -1), "2 validation errors detected"),
        (provisioned(1, i64::MAX), "WriteCapacityUnits is out of bounds"),
        (with(provisioned(5, 5), &json!({"OnDemandThroughput": {"MaxReadRequestUnits": 5}})), "cannot be specified"),
        (with(provisioned(5, 5), &json!({"WarmThroughput": {"ReadUnitsPerSecond": 4}})), "than ReadCapacityUnits"),
        (json!({"OnDemandThroughput": {"MaxWriteRequestUnits": -1}}), "outside of valid range"),
        (json!({"WarmThroughput": {"WriteUnitsPerSecond": -1}}), "lower than initial throughput"),
        (json!({"TableClass": "COLD"}), "at 'tableClass'"),
        (json!({"Tags": [tag("", "")]}), "at 'tags.1.member.key'"),
        (json!({"Tags": [tag("k", &"v".repeat(257))]}), "at 'tags.1.member.value'"),
        (json!({"Tags": [tag("AWS:k", "")]}), "cannot be prefixed"),
        (json!({"Tags": [tag("k", "1"), tag("k", "2")]}), "Duplicate"),
        (json!({"StreamSpecification": {"StreamEnabled": false, "StreamViewType": "KEYS_ONLY"}}), "stream disabled"),
        (json!({"StreamSpecification": {"StreamEnabled": true}}), "StreamViewType must be specified"),
        (json!({"SSESpecification": {"Enabled": true}}), "SSESpecification is not supported"),
        (json!({"SSESpecification": {"KMSMasterKeyId": "k"}}), "SSESpecification is not supported"),
        (json!({"ResourcePolicy": "{}"}), "ResourcePolicy is not supported"),
    ];
    for (changes, message) in cases {
        let request = with(create_table_request("things", ("a", "S"), Some(("b", "S"))), &changes);
        assert_invalid(&cluster, "CreateTable", &request, message);
    }
    assert!(cluster.take_requests().is_empty());
}

#[test]
fn updates_move_between_billing_modes_and_refused_ones_change_nothing() {
    let cluster = cluster();
    let provision = |read, write| json!({"BillingMode": "PROVISIONED", "ProvisionedThroughput": capacity(read, write)});
    let maximum = |units| json!({"OnDemandThroughput": {"MaxReadRequestUnits": units}});
    let steps = [
        (json!({"GlobalSecondaryIndexUpdates": []}), Err("At least one of")),
        (json!({"ProvisionedThroughput": capacity(1, 1)}), Err("Neither ReadCapacityUnits nor")),
        (json!({"BillingMode": "PROVISIONED"}), Err("ProvisionedThroughput must be specified")),
        (json!({"StreamSpecification": {"StreamEnabled": false}}), Err("has no stream")),
        (json!({"ReplicaUpdates": [{}]}), Err("ReplicaUpdates is not supported")),
        (json!({"GlobalSecondaryIndexUpdates": [{}]}), Err("One of GlobalSecondaryIndexUpdate.Update")),
        (json!({"BillingMode": "PAY_PER_REQUEST"}), Ok(("/TableStatus", json!("ACTIVE")))),
        (maximum(9), Ok(("/OnDemandThroughput/MaxReadRequestUnits", json!(9)))),
        (maximum(-1), Ok(("/OnDemandThroughput", Json::Null))),
        (with(provision(5, 5), &maximum(9)), Err("when the table BillingMode is PROVISIONED")),
        (provision(20_000, 5), Ok(("/BillingModeSummary/BillingMode", json!("PROVISIONED")))),
        (provision(20_000, 5), Err("will not change")),
        (provision(7, 5), Ok(("/WarmThroughput/ReadUnitsPerSecond", json!(20_000)))),
        (json!({"WarmThroughput": {"ReadUnitsPerSecond": 19_999}}), Err("cannot be decreased")),
        (json!({"TableClass": "STANDARD"}), Ok(("/ProvisionedThroughput/ReadCapacityUnits", json!(7)))),
        (json!({"BillingMode": "PAY_PER_REQUEST"}), Ok(("/ProvisionedThroughput/ReadCapacityUnits", json!(0)))),
    ];
    for (changes, expected) in steps {
        let before = cluster.definition("things");
        let request = with(json!({"TableName": "things"}), &changes);
        match expected {
            Ok((path, value)) => {
                cluster.call("UpdateTable", request).unwrap();
                assert_eq!(describe(&cluster).pointer(path).cloned().unwrap_or_default(), value, "{changes}");
                let after = cluster.definition("things");
                assert!(after == before || after.version == before.version + 1, "{changes}");
            }
            Err(message) => {
                assert_invalid(&cluster, "UpdateTable", &request, message);
                assert_eq!(cluster.definition("things"), before, "{changes}");
            }
        }
    }
}

#[test]
fn tags_are_replaced_removed_and_limited() {
    let cluster = cluster();
    let resource = json!({"ResourceArn": arn("things")});
    let tags = |keys: std::ops::Range<u32>, value: &str| {
        let tags: Vec<_> = keys.map(|key| json!({"Key": format!("{key:02}"), "Value": value})).collect();
        with(resource.clone(), &json!({"Tags": tags}))
    };
    assert_eq!(cluster.call("TagResource", tags(0..50, "old")), Ok(Json::Null));
    cluster.call("TagResource", tags(1..50, "\u{e9}t\u{e9}")).unwrap();
    assert_invalid(&cluster, "TagResource", &tags(50..51, ""), "at most 50 tags");
    assert_invalid(&cluster, "TagResource", &tags(0..50, &"v".repeat(256)), "10240 bytes");
    assert_invalid(&cluster, "TagResource", &tags(0..1, "50% sales"), "cannot contain '%'");
    assert_invalid(&cluster, "TagResource", &tags(0..0, ""), "At least one");
    assert_invalid(&cluster, "ListTagsOfResource", &json!({"ResourceArn": "things"}), "Invalid TableArn");
    cluster.call("UntagResource", with(resource.clone(), &json!({"TagKeys": ["00", "absent"]}))).unwrap();
    let listed = cluster.call("ListTagsOfResource", resource.clone()).unwrap();
    assert_eq!(listed, json!({"Tags": tags(1..50, "\u{e9}t\u{e9}")["Tags"]}));
}

#[test]
fn pages_of_names_reveal_neither_forbidden_nor_deleted_tables() {
    let cluster = TestCluster::new();
    for name in ["app-c", "other", "app-a", "app-deleted", "Zed", "app-b"] {
        cluster.create_table(name, ("pk", "S"), None);
    }
    cluster.call("DeleteTable", json!({"TableName": "app-deleted"})).unwrap();
    let requester = TestRequester { prefix: "app-", level: AccessLevel::Read, ..ADMIN };
    let list = |request| cluster.run(cluster.nodes[1].call_as(&requester, "ListTables", request)).unwrap();
    assert_eq!(list(json!({"Limit": 2})), json!({"TableNames": ["app-a", "app-b"], "LastEvaluatedTableName": "app-b"}));
    assert_eq!(list(json!({"Limit": 1, "ExclusiveStartTableName": "app-b"})), json!({"TableNames": ["app-c"]}));
    let all = json!({"TableNames": ["Zed", "app-a", "app-b", "app-c", "other"]});
    assert_eq!(cluster.call("ListTables", json!({})).unwrap(), all);
    assert_invalid(&cluster, "ListTables", &json!({"Limit": 101}), "less than or equal to 100");
    assert_invalid(&cluster, "ListTables", &json!({"ExclusiveStartTableName": "a"}), "'exclusiveStartTableName'");
}

#[test]
fn features_are_reported_as_disabled_and_cannot_be_enabled() {
    let cluster = cluster();
    let table = |changes| with(json!({"TableName": "things"}), &changes);
    let backups = |on| table(json!({"PointInTimeRecoverySpecification": {"PointInTimeRecoveryEnabled": on}}));
    let ttl = |on| table(json!({"TimeToLiveSpecification": {"Enabled": on, "AttributeName": "t"}}));
    let recovery = "/ContinuousBackupsDescription/PointInTimeRecoveryDescription/PointInTimeRecoveryStatus";
    for (operation, request, path, expected) in [
        ("DescribeTimeToLive", table(json!({})), "/TimeToLiveDescription/TimeToLiveStatus", json!("DISABLED")),
        ("DescribeContinuousBackups", table(json!({})), recovery, json!("DISABLED")),
        ("UpdateContinuousBackups", backups(false), recovery, json!("DISABLED")),
        ("DescribeKinesisStreamingDestination", table(json!({})), "/KinesisDataStreamDestinations", json!([])),
        ("DescribeEndpoints", json!({}), "/Endpoints/0/Address", json!("localhost:8000")),
        ("DescribeLimits", json!({}), "/TableMaxReadCapacityUnits", json!(1_000_000_000_000_u64)),
    ] {
        assert_eq!(cluster.call(operation, request).unwrap().pointer(path), Some(&expected), "{operation}");
    }
    assert_invalid(&cluster, "UpdateContinuousBackups", &backups(true), "PointInTimeRecoveryEnabled is not supported");
    assert_invalid(&cluster, "RestoreTableToPointInTime", &json!({}), "`quorate backup restore --before`");
    assert_invalid(&cluster, "UpdateTimeToLive", &ttl(false), "TimeToLive is already disabled");
}
