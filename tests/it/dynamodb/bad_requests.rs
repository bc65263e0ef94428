//! Forged, malformed and oversized requests, each of which must get a 4xx in bounded memory.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::access::ONE_NODE;
use crate::support::TestCluster;
use crate::support::dynamodb::DynamoDbClient;
use crate::{DEADLINE, wait_for};

const BODY_BYTES_MAX: usize = 16 << 20;

/// Opens a connection, and sends the headers of a `PutItem` with a body of `length` bytes.
fn start_request(client: &DynamoDbClient, length: usize) -> TcpStream {
    let address = client.http.address;
    let headers = client.sign("PutItem", b"", SystemTime::now()).map(|(name, value)| format!("{name}: {value}\r\n"));
    let mut stream = TcpStream::connect(address).expect("failed to connect");
    stream.set_read_timeout(Some(DEADLINE)).expect("failed to set the timeout");
    let head = format!("POST / HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}\r\n{}\r\n", headers.concat());
    stream.write_all(head.as_bytes()).expect("failed to send the headers");
    stream
}

fn read_response(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("failed to read the response");
    response
}

#[test]
#[ignore = "system"]
fn hostile_bodies_get_a_4xx_in_bounded_memory() {
    let (cluster, clients) = TestCluster::start_with_dynamodb(ONE_NODE);
    let client = &clients[0];
    client.create_table("things");
    let before = cluster.nodes[0].peak_resident_bytes();

    let put = |value: String| format!(r#"{{"TableName":"things","Item":{{"id":{{"S":"a"}},"a":{value}}}}}"#);
    let nested = |depth| format!(r#"{}{{"N":"1"}}{}"#, r#"{"M":{"a":"#.repeat(depth), "}}".repeat(depth));
    let key = json!({ "id": { "S": "a" } });
    let clauses: Vec<_> = (0..512).map(|number| format!("z{number:x}=:v")).collect();
    let huge_update = json!({
        "TableName": "things",
        "Key": key,
        "UpdateExpression": format!("SET {}", clauses.join(",")),
        "ExpressionAttributeValues": { ":v": { "S": "x".repeat(400_000) } },
    });
    let parentheses = json!({ "TableName": "things", "Key": key, "ConditionExpression": "(".repeat(4_096) });
    let many_maps = put(format!(r#"{{"L":[{}]}}"#, vec![nested(30); 30_000].join(",")));
    for (operation, body, name, needle) in [
        ("PutItem", put(nested(33)), "ValidationException", "Nesting"),
        ("PutItem", put(nested(100_000)), "", ""),
        ("PutItem", put("[".repeat(BODY_BYTES_MAX - 100)), "", ""),
        ("PutItem", many_maps, "ValidationException", "too many values"),
        ("PutItem", r#"{"TableName":"thi"#.to_owned(), "SerializationException", ""),
        ("UpdateItem", huge_update.to_string(), "ValidationException", "maximum allowed size"),
        ("DeleteItem", parentheses.to_string(), "ValidationException", "Invalid ConditionExpression"),
    ] {
        let error = client.send(operation, body.as_bytes(), SystemTime::now()).unwrap_err();
        let is_expected = error.status == 400 && error.name.contains(name) && error.message.contains(needle);
        assert!(is_expected && error.message.len() < 5_000, "{body:.100}: {error:?}");
    }

    let response = read_response(start_request(client, BODY_BYTES_MAX + 1));
    assert!(response.starts_with("HTTP/1.1 413") && response.contains("x-amz-crc32"), "{response}");
    let mut truncated = start_request(client, 100);
    truncated.write_all(b"{").unwrap();
    truncated.shutdown(Shutdown::Write).unwrap();
    let response = read_response(truncated);
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("RequestAbortedException"), "{response}");

    assert_eq!(client.call("GetItem", json!({ "TableName": "things", "Key": key })), Ok(json!({})));
    let growth = (cluster.nodes[0].peak_resident_bytes() - before) >> 20;
    assert!(growth < 120, "the node's peak memory grew by {growth} MiB");
    assert!(cluster.http(0).metric("quorate_dynamodb_memory_bytes") < 1.0);
}

#[test]
#[ignore = "system"]
fn key_id_alone_gains_no_access_and_uses_up_no_quota() {
    let (mut cluster, clients) = TestCluster::start_with_dynamodb(ONE_NODE);
    let owner = &clients[0];
    let forger = DynamoDbClient { secret: "guessed".to_owned(), ..owner.clone() };
    cluster.as_app("quota set principal:app 10 --admin ops").expect_code(0);
    // These uploads claim more than a principal may hold, and never arrive.
    let _stalled: Vec<_> = (0..20).map(|_| start_request(&forger, BODY_BYTES_MAX)).collect();
    for _ in 0..200 {
        assert_eq!(forger.call("DescribeLimits", json!({})).unwrap_err().name, "InvalidSignatureException");
    }
    owner.call("DescribeLimits", json!({})).unwrap();
    let late = owner.send("DescribeLimits", b"{}", SystemTime::now() - Duration::from_secs(16 * 60)).unwrap_err();
    assert!(late.name == "InvalidSignatureException" && late.message.starts_with("Signature expired"), "{late:?}");
    let refusal = (0..1_000).find_map(|_| owner.call("DescribeLimits", json!({})).err());
    assert_eq!(refusal.expect("the quota applies to valid requests").name, "ThrottlingException");

    // The signing key is cached by now.
    cluster.access(&format!("key revoke {}", owner.key_id)).expect_code(0);
    wait_for("the key is revoked", || match owner.call("DescribeLimits", json!({})) {
        Err(error) if error.name == "UnrecognizedClientException" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert!(!cluster.nodes[0].wait_for_log("denied requests").contains(&owner.secret));
}
