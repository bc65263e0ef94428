//! Data of every kind, which the fixtures hold.
//!
//! No check depends on the time that has passed since the data was written.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value as Json, json};

use crate::chunk_files::chunk_files;
use crate::support::backup::{Site, random_bytes};
use crate::support::cluster::NAMES;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::s3::{S3Client, version_target};
use crate::{wait_for, wait_for_slowly};

/// The format level whose kinds of data [`Dataset::write`] stores.
pub(crate) const CURRENT_LEVEL: u8 = 4;
/// The configuration of the bucket `photos`. The lifecycle rule matches no object.
const BUCKET_CONFIG: [(&str, &str); 3] = [
    (
        "cors",
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>\
         <AllowedOrigin>https://app.example</AllowedOrigin></CORSRule></CORSConfiguration>",
    ),
    (
        "lifecycle",
        "<LifecycleConfiguration><Rule><ID>old</ID><Status>Enabled</Status><Filter><Prefix>old/</Prefix></Filter>\
         <Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>",
    ),
    (
        "policy",
        r#"{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
            "Resource": "arn:aws:s3:::photos/dir/*"}]}"#,
    ),
];
/// The expiry time of the DynamoDB items that stay, in the year 9999.
const DISTANT_EXPIRY: u64 = 253_402_300_799;

/// Asserts that a command's output or, if `query` starts with a slash, an S3 response contains all of `expected`.
fn assert_shows(site: &Site, query: &str, expected: &[&str]) {
    let found = match query.starts_with('/') {
        true => String::from_utf8_lossy(&site.s3.request("GET", query, None, &[]).expect(200).body).into_owned(),
        false => site.run(query).text(),
    };
    assert!(expected.iter().all(|text| found.contains(text)), "{query}: {found}");
}

/// Returns the number of chunk files in a cluster of three nodes.
fn count_chunk_files(site: &Site) -> usize {
    NAMES.iter().flat_map(|node| chunk_files(&site.cluster.path(&format!("{node}/chunks")))).count()
}

/// The credentials, context token, revision, watch cursor and version IDs that were returned when the data was written.
pub(crate) struct Dataset(pub(crate) Json);

impl Dataset {
    /// Writes the data to a cluster of three nodes that serves the DynamoDB API.
    pub(crate) fn write(site: &Site) -> Self {
        let checkpoint = site.run("watch --table watched --exit-after 0").json();
        site.fill_with_every_kind();
        write_items(site);
        write_settings(site);
        write_objects(site);
        write_orders(&site.dynamodb());
        write_drafts(&site.dynamodb());
        let http = site.cluster.http(0);
        Self(json!({
            "shop_key": site.run("access key add shop --json").json(),
            "shop_token": site.run("access token add shop").text().trim(),
            "expired_key": site.run("access key add app --json --expires 1ms").json(),
            "cart_context": http.get("/v1/kv/default/cart").context(),
            "alice_etag": http.get("/v1/kv/names.cas/alice").header("etag"),
            "cursor": checkpoint["cursor"],
            "versions": write_versions(site),
        }))
    }

    /// Checks the data that a backup includes, as far as [`Site::contents`] omits it or shows it only as bytes. Each
    /// format level has added some kinds.
    pub(crate) fn assert_readable(&self, site: &Site, level: u8) {
        assert_items(site, level);
        assert_objects(site, level);
        if level >= 2 {
            assert_settings(site, level);
            assert_dynamodb_tables(&site.dynamodb(), level);
            self.assert_key_is_expired(site);
        }
        if level >= 4 {
            for (target, content) in self.0["versions"].as_object().expect("expected versions") {
                assert_shows(site, target, &[content.as_str().expect("expected the content of a version")]);
            }
        }

        let shop = S3Client::new(site.s3.http.address, &self.0["shop_key"]);
        shop.request("GET", "/photos/tiny", None, &[]).expect(200);
        shop.request("PUT", "/photos/tiny", None, &[]).expect(403);
        let shop = site.cluster.http(0).with_token(self.0["shop_token"].as_str());
        shop.get("/v1/kv/default/empty").expect(200);
        shop.get("/v1/kv/default/deleted").expect(404);
        shop.get("/v1/kv/sessions/forever").expect(403);
    }

    fn assert_key_is_expired(&self, site: &Site) {
        let key = self.0.get("level_2").unwrap_or(&self.0);
        let expired = S3Client::new(site.s3.http.address, &key["expired_key"]);
        wait_for("the key is refused", || match expired.request("GET", "/", None, &[]) {
            response if response.status == 403 && response.to_string().contains("has expired") => Ok(()),
            response => Err(response.to_string()),
        });
    }

    /// Checks what only the original cluster has: contexts, feed logs, and the records of the DynamoDB table's stream.
    pub(crate) fn assert_original(&self, site: &Site) {
        let http = site.cluster.http(0);
        http.put("/v1/kv/default/cart", self.0["cart_context"].as_str(), b"merged").expect(200);
        assert_eq!(site.run("get cart").text(), "merged");
        let revision = self.0["alice_etag"].as_str().expect("expected a revision");
        http.request("PUT", "/v1/kv/names.cas/alice", &[("if-match", revision)], b"19").expect(200);

        let cursor = self.0["cursor"].as_str().expect("expected a cursor");
        assert_shows(site, &format!("watch --table watched --cursor {cursor} --exit-after 1"), &["\"logged\""]);

        let client = site.dynamodb();
        // Earlier records may be trimmed meanwhile, which invalidates an iterator.
        wait_for_slowly("the stream has the record", || find_in_stream(&client, &order("a", "open", DISTANT_EXPIRY)));
        site.run("dynamodb verify Orders");
    }
}

/// Updates data of each kind that a format level has.
pub(crate) fn assert_writable(site: &Site, level: u8) {
    assert_items_are_writable(site);
    if level >= 2 {
        assert_settings_apply_to_writes(site);
    }
    if level >= 3 {
        site.run("put k later --table latest --sibling");
        assert_eq!(site.run("get k --table latest").text(), "later");
    }
}

/// Checks that the index, the stream, the value limit and the storage quota apply to writes.
fn assert_settings_apply_to_writes(site: &Site) {
    let client = site.dynamodb();
    let put = json!({ "Put": orders(json!({ "Item": order("a", "paid", DISTANT_EXPIRY) })) });
    call(&client, "TransactWriteItems", json!({ "TransactItems": [put] })).expect("the transaction failed");
    wait_for_open_orders(&client, &json!([]));
    wait_for_slowly("the stream has the record", || find_in_stream(&client, &order("a", "paid", DISTANT_EXPIRY)));

    let http = site.cluster.http(0);
    http.put("/v1/kv/default/large", None, &vec![7; (1 << 20) + 1]).expect(200);
    let refusal = wait_for_slowly("the quota applies", || match http.put("/v1/kv/full/k", None, b"v") {
        response if response.status == 413 => Ok(response),
        response => Err(response.to_string()),
    });
    refusal.expect_error(413, "too_large", &["table:full"]);
}

fn assert_items_are_writable(site: &Site) {
    for (write, read, expected) in [
        ("add visits 1 --table names.cas", "get visits --table names.cas", &["43"][..]),
        ("put deleted again", "get deleted", &["again"]),
        ("set add ann joe --table friends", "set list ann --table friends", &["bob", "eve", "joe"]),
        ("record set json added=later", "record get json", &["nested", "later"]),
        ("row put row f:size=large", "row get row", &["new", "large"]),
    ] {
        site.run(write);
        assert_shows(site, read, expected);
    }
    site.run("lock released -- true");
    site.put_object("photos/large", b"replaced");
    assert_shows(site, "/photos/large", &["replaced"]);
}

/// Writes an object with two rows, a pending version and a delete marker. Returns the content of each version by its
/// request target.
fn write_versions(site: &Site) -> Json {
    site.put_object("history/plan", b"first");
    site.s3.create_versioned("history");
    let mut versions = json!({ "/history/plan?versionId=null": "first" });
    for content in ["second", "third"] {
        let response = site.s3.request("PUT", "/history/plan", None, content.as_bytes()).expect(200);
        versions[version_target("/history/plan", &response)] = content.into();
    }
    site.delete_object("history/plan");
    versions
}

fn write_items(site: &Site) {
    for line in [
        "add visits 42 --table names.cas",
        "lock released -- true",
        r#"record set json text=a number:=1.5 nothing:=null object:={"nested":[true]}"#,
        "put logged v --table watched",
        "put c v --table pages~4",
        "put a v --table pages~4",
        "put d v --table pages~4",
        "put b v --table pages~4",
        "put b 2 --table ledger~4.cas",
        "put a 1 --table ledger~4.cas",
        "table create latest --conflicts lww",
        "put k old --table latest --sibling",
        "put k new --table latest --sibling",
        "table create exact --quorum strict",
        "put k v --table full",
    ] {
        site.run(line);
    }
    for table in ["default", "exact"] {
        site.run(&format!("put touched v --table {table} --ttl 1h"));
        site.run(&format!("touch touched --table {table} --ttl never"));
    }
}

fn assert_items(site: &Site, level: u8) {
    assert_shows(site, "record get json", &["1.5", "null", "nested"]);
    assert_shows(site, "record get ann", &["new", "zip"]);
    let assert_touched = |table: &str| {
        let touched = site.run(&format!("get touched --table {table} --json")).json();
        assert!(touched["versions"][0].is_object() && touched["versions"][0]["expires_at"].is_null(), "{touched}");
    };
    if level >= 2 {
        assert_eq!(site.run("scan --table pages~4 --from b --until d").text(), "b\t\tv\nc\t\tv\n");
        assert_touched("default");
    }
    if level >= 3 {
        let ledger = site.run("scan --table ledger~4.cas --from a").text();
        assert_eq!(ledger.lines().filter_map(|line| line.split('\t').next()).collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(site.run("table list --json").json()["tables"]["exact"]["quorum"], "strict");
        assert_touched("exact");
    }
}

/// Stores grants, quotas, cluster settings and a revocation.
fn write_settings(site: &Site) {
    for line in [
        "access grant shop read table:default table:sessions bucket:photos",
        "access revoke shop table:sessions",
        "access grant app admin dynamodb:*",
        "quota set table:full 0",
        "quota set principal:shop 500",
        "cluster set value_bytes_max=2MiB backup_interval=5m heal_after=1h write_quorum=majority",
        "cert admin leaked",
    ] {
        site.run(line);
    }
    let as_leaked = site.cluster.quorate().args(["access", "list", "--admin", "leaked"]);
    as_leaked.clone().run().expect_code(0);
    site.run("access cert revoke admin/leaked");
    as_leaked.run().expect_stderr(&["was revoked"]);
}

fn assert_settings(site: &Site, level: u8) {
    assert_shows(site, "quota list --json", &["table:full", "principal:shop", "\"limit\":500"]);
    assert_shows(site, "access cert list --json", &["admin/leaked"]);
    let settings = site.run("cluster settings --json").json();
    assert_eq!(settings["value_bytes_max"]["value"], "2MiB");
    if level >= 3 {
        assert_eq!(settings["backup_interval"]["value"], "5m");
        assert_eq!(settings["heal_after"]["value"], "1h");
    }
}

/// Configures the buckets, and stores an object in each of the ways in which a node can hold one.
fn write_objects(site: &Site) {
    for (name, document) in BUCKET_CONFIG {
        let target = format!("/photos?{name}=");
        let response = site.s3.request("PUT", &target, None, document.as_bytes());
        assert!(response.status < 300, "{response}");
    }
    site.s3.request_with("PUT", "/unused?acl=", Some(("x-amz-acl", "public-read")), &[]).expect(200);
    site.put_object("photos/inline", &random_bytes(3, 8 << 10));

    // A chunk file is compressed only if its first 16 KiB shrink.
    let files = count_chunk_files(site);
    site.put_object("photos/compressed", &vec![7; 128 << 10]);
    site.put_object("photos/raw", &raw_chunk());
    assert!(count_chunk_files(site) > files);
}

fn assert_objects(site: &Site, level: u8) {
    assert_shows(site, "/photos?cors=", &["GET", "https://app.example"]);
    assert_shows(site, "/photos?lifecycle=", &["Enabled", "old/", "<Days>30<"]);
    site.s3.http.get("/photos/dir/small").expect(200);
    site.s3.http.get("/photos/tiny").expect(403);
    if level >= 2 {
        assert!(site.s3.request("GET", "/photos/raw", None, &[]).expect(200).body == raw_chunk());
    }
    if level >= 3 {
        site.s3.http.get("/unused").expect(200);
        assert!(site.s3.request("GET", "/photos/inline", None, &[]).expect(200).body == random_bytes(3, 8 << 10));
    }
}

/// Creates a table with a narrow index, and sends the same update of an item twice.
fn write_drafts(client: &DynamoDbClient) {
    let mut table = indexed_table("KEYS_ONLY");
    table["TableName"] = json!("Drafts");
    call(client, "CreateTable", table).expect("failed to create the table");
    // The item has a receipt, and is large enough for a summary in its index entry.
    let update = json!({
        "TableName": "Drafts",
        "Key": { "id": { "S": "a" } },
        "UpdateExpression": "SET #state = :new, body = :body ADD edits :one",
        "ExpressionAttributeNames": { "#state": "state" },
        "ExpressionAttributeValues": {
            ":new": { "S": "new" }, ":body": { "S": "x".repeat(64 << 10) }, ":one": { "N": "1" },
        },
    });
    let body = update.to_string().into_bytes();
    let signed = client.sign("UpdateItem", &body, SystemTime::now());
    for attempt in ["attempt=1", "attempt=2"] {
        let mut headers = vec![("amz-sdk-invocation-id", "edit"), ("amz-sdk-request", attempt)];
        headers.extend(signed.iter().map(|(name, value)| (*name, value.as_str())));
        client.http.request("POST", "/", &headers, &body).expect(200);
    }
}

fn assert_dynamodb_tables(client: &DynamoDbClient, level: u8) {
    let table = wait_for("the table is described", || call(client, "DescribeTable", orders(json!({}))));
    assert_eq!(table["Table"]["GlobalSecondaryIndexes"][0]["IndexStatus"], "ACTIVE");
    assert_eq!(table["Table"]["StreamSpecification"]["StreamViewType"], "NEW_AND_OLD_IMAGES");
    let ttl = call(client, "DescribeTimeToLive", orders(json!({}))).expect("the table exists");
    assert_eq!(ttl["TimeToLiveDescription"], json!({ "AttributeName": "expires", "TimeToLiveStatus": "ENABLED" }));
    wait_for_open_orders(client, &json!([order("a", "open", DISTANT_EXPIRY)]));
    if level < 3 {
        return;
    }
    let tags = call(client, "ListTagsOfResource", json!({ "ResourceArn": table["Table"]["TableArn"] }));
    assert_eq!(tags.expect("failed to list the tags")["Tags"], order_tags());

    let scan = |request: Json| wait_for_slowly("a scan succeeds", || call(client, "Scan", request.clone()));
    assert_eq!(scan(orders(json!({})))["Count"], 2);
    let keys = scan(json!({ "TableName": "Drafts", "IndexName": "ByState" }));
    assert_eq!(keys["Items"], json!([{ "id": { "S": "a" }, "state": { "S": "new" } }]));
    assert_eq!(scan(json!({ "TableName": "Drafts" }))["Items"][0]["edits"]["N"], "1");
}

fn order_tags() -> Json {
    json!([{ "Key": "team", "Value": "shop" }])
}

/// Returns a chunk whose file is not compressed, but which takes little space in a backup and in git.
fn raw_chunk() -> Vec<u8> {
    let mut chunk = random_bytes(0, 16 << 10);
    chunk.resize(128 << 10, 0);
    chunk
}

fn call(client: &DynamoDbClient, operation: &str, request: Json) -> Result<Json, String> {
    client.call(operation, request).map_err(|error| format!("{operation}: {error:?}"))
}

/// Adds the name of the table to a request.
fn orders(mut request: Json) -> Json {
    request["TableName"] = json!("Orders");
    request
}

fn order(id: &str, state: &str, expires: u64) -> Json {
    json!({ "id": { "S": id }, "state": { "S": state }, "expires": { "N": expires.to_string() } })
}

/// Returns the definition of a table with a stream and an index, without its name.
fn indexed_table(projection: &str) -> Json {
    let key = |name: &str| json!([{ "AttributeName": name, "KeyType": "HASH" }]);
    let attributes = ["id", "state"].map(|name| json!({ "AttributeName": name, "AttributeType": "S" }));
    let projection = json!({ "ProjectionType": projection });
    let index = json!({ "IndexName": "ByState", "KeySchema": key("state"), "Projection": projection });
    json!({
        "KeySchema": key("id"),
        "AttributeDefinitions": attributes,
        "GlobalSecondaryIndexes": [index],
        "StreamSpecification": { "StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES" },
        "BillingMode": "PAY_PER_REQUEST",
    })
}

/// Creates a table with an index, a TTL and a stream, lets one item expire, and writes two others in a transaction.
fn write_orders(client: &DynamoDbClient) {
    let mut table = orders(indexed_table("ALL"));
    table["Tags"] = order_tags();
    wait_for("the node knows the grant", || call(client, "CreateTable", table.clone()));
    let ttl = json!({ "TimeToLiveSpecification": { "Enabled": true, "AttributeName": "expires" } });
    call(client, "UpdateTimeToLive", orders(ttl)).expect("failed to set the TTL");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_secs();
    call(client, "PutItem", orders(json!({ "Item": order("expired", "open", now - 60) }))).expect("the put failed");
    wait_for_open_orders(client, &json!([]));

    // A stream is trimmed up to a mark that is a day old. The sweeper has taken its first mark before it deleted the
    // item, and takes the next after 15 minutes, so the following records outlast the trimming of a fixture.
    let puts = [("a", "open"), ("b", "paid")].map(|(id, state)| {
        let item = order(id, state, DISTANT_EXPIRY);
        json!({ "Put": orders(json!({ "Item": item, "ConditionExpression": "attribute_not_exists(id)" })) })
    });
    // The conditions would cancel the repeat if its token were not recognized.
    for _ in 0..2 {
        let request = json!({ "TransactItems": puts, "ClientRequestToken": "first" });
        call(client, "TransactWriteItems", request).expect("the transaction failed");
    }
}

/// Waits until the index has exactly these open orders.
fn wait_for_open_orders(client: &DynamoDbClient, expected: &Json) {
    let query = orders(json!({
        "IndexName": "ByState",
        "KeyConditionExpression": "#state = :open",
        "ExpressionAttributeNames": { "#state": "state" },
        "ExpressionAttributeValues": { ":open": { "S": "open" } },
    }));
    wait_for_slowly(&format!("the open orders are {expected}"), || {
        let page = call(client, "Query", query.clone())?;
        if page["Items"] == *expected { Ok(()) } else { Err(page.to_string()) }
    });
}

/// Succeeds if the first page of a shard has a record whose new image is `item`.
fn find_in_stream(client: &DynamoDbClient, item: &Json) -> Result<(), String> {
    let table = call(client, "DescribeTable", orders(json!({})))?;
    let arn = &table["Table"]["LatestStreamArn"];
    let stream = call(client, "DescribeStream", json!({ "StreamArn": arn }))?;
    for shard in stream["StreamDescription"]["Shards"].as_array().expect("a stream has shards") {
        let start = json!({ "StreamArn": arn, "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON" });
        let page = call(client, "GetRecords", call(client, "GetShardIterator", start)?)?;
        let records = page["Records"].as_array().expect("a page has records");
        if records.iter().any(|record| record["dynamodb"]["NewImage"] == *item) {
            return Ok(());
        }
    }
    Err(format!("no record has {item}"))
}
