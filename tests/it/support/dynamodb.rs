//! A blocking DynamoDB client that signs its requests, and clusters that serve it.

use std::net::SocketAddr;
use std::time::SystemTime;

use aws_lc_rs::{digest, hmac};
use serde_json::{Value as Json, json};

use super::cluster::{ClusterOptions, TestCluster};
use super::http::{HttpClient, HttpResponse};
use crate::wait_for;

/// The operations of the service DynamoDB Streams.
pub(crate) const STREAM_OPERATIONS: [&str; 4] = ["DescribeStream", "GetRecords", "GetShardIterator", "ListStreams"];

/// A client for one node's DynamoDB API with one access key. It never retries.
#[derive(Debug, Clone)]
pub(crate) struct DynamoDbClient {
    pub(crate) http: HttpClient,
    pub(crate) key_id: String,
    pub(crate) secret: String,
}

/// An error response. A request that got no response has the status 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DynamoDbError {
    pub(crate) status: u16,
    /// The part of `__type` after the `#`.
    pub(crate) name: String,
    pub(crate) message: String,
}

impl TestCluster {
    /// Starts a cluster in which every node serves the DynamoDB API. Also returns one client per node, whose principal
    /// `app` may do everything.
    pub(crate) fn start_with_dynamodb(options: ClusterOptions) -> (Self, Vec<DynamoDbClient>) {
        let mut cluster = Self::prepare(options);
        cluster.enable_dynamodb();
        cluster.launch();
        let clients = cluster.dynamodb_clients("app", "admin dynamodb:*");
        (cluster, clients)
    }

    /// Makes every node serve the DynamoDB API without TLS, from its next start on.
    pub(crate) fn enable_dynamodb(&mut self) {
        for node in 0..self.nodes.len() {
            let address = self.dynamodb_address(node).to_string();
            self.nodes[node].set_env("QUORATE_DYNAMODB_LISTEN", address);
            self.nodes[node].set_env("QUORATE_DYNAMODB_TLS", "off");
        }
    }

    /// Gives `principal` a new key and `grant`, such as `read dynamodb:orders`. Returns one client per node, once all
    /// nodes know the key.
    pub(crate) fn dynamodb_clients(&self, principal: &str, grant: &str) -> Vec<DynamoDbClient> {
        self.access(&format!("grant {principal} {grant}")).expect_code(0);
        let key = self.access(&format!("key add {principal} --json")).expect_code(0).json();
        let connect = |node| {
            let client = DynamoDbClient::new(self.dynamodb_address(node), &key);
            wait_for("the node knows the key", || {
                client.call("DescribeLimits", json!({})).map_err(|error| error.message)
            });
            client
        };
        (0..self.nodes.len()).map(connect).collect()
    }
}

impl DynamoDbClient {
    /// Creates a client from the output of `quorate access key add --json`.
    pub(crate) fn new(address: SocketAddr, key: &Json) -> Self {
        let text = |name: &str| key[name].as_str().expect("expected a string").to_owned();
        Self { http: HttpClient::new(address), key_id: text("access_key"), secret: text("secret_key") }
    }

    /// Runs an operation, such as `PutItem`.
    #[expect(clippy::needless_pass_by_value, reason = "callers pass the result of `json!`")]
    pub(crate) fn call(&self, operation: &str, request: Json) -> Result<Json, DynamoDbError> {
        self.send(operation, request.to_string().as_bytes(), SystemTime::now())
    }

    /// Creates a table whose only key is the string `id`.
    pub(crate) fn create_table(&self, name: &str) {
        let request = json!({
            "TableName": name,
            "KeySchema": [{ "AttributeName": "id", "KeyType": "HASH" }],
            "AttributeDefinitions": [{ "AttributeName": "id", "AttributeType": "S" }],
            "BillingMode": "PAY_PER_REQUEST",
        });
        self.call("CreateTable", request).expect("failed to create the table");
    }

    /// Sends any body, with a signature that was made at `time`.
    pub(crate) fn send(&self, operation: &str, body: &[u8], time: SystemTime) -> Result<Json, DynamoDbError> {
        let headers = self.sign(operation, body, time);
        let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
        match self.http.try_request("POST", "/", &headers, body) {
            Ok(response) if response.status == 200 && response.body.is_empty() => Ok(Json::Null),
            Ok(response) if response.status == 200 => Ok(response.json()),
            Ok(response) => Err(DynamoDbError::from_response(&response)),
            Err(message) => Err(DynamoDbError { status: 0, name: String::new(), message }),
        }
    }

    /// Returns the headers of a signed request, other than `Host`.
    pub(crate) fn sign(&self, operation: &str, body: &[u8], time: SystemTime) -> [(&'static str, String); 4] {
        const SIGNED: &str = "host;x-amz-date;x-amz-target";
        let date = humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':'], "");
        let scope = format!("{}/us-east-1/dynamodb/aws4_request", &date[..8]);
        let service = if STREAM_OPERATIONS.contains(&operation) { "DynamoDBStreams" } else { "DynamoDB" };
        let target = format!("{service}_20120810.{operation}");
        let hash = |bytes: &[u8]| hex::encode(digest::digest(&digest::SHA256, bytes));
        let host = self.http.address;
        let canonical =
            format!("POST\n/\n\nhost:{host}\nx-amz-date:{date}\nx-amz-target:{target}\n\n{SIGNED}\n{}", hash(body));
        let message = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hash(canonical.as_bytes()));
        let sign = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let signature = scope.split('/').chain([&*message]).fold(format!("AWS4{}", self.secret).into_bytes(), sign);
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={SIGNED}, Signature={}",
            self.key_id,
            hex::encode(signature)
        );
        let content_type = "application/x-amz-json-1.0".to_owned();
        [
            ("authorization", authorization),
            ("content-type", content_type),
            ("x-amz-date", date),
            ("x-amz-target", target),
        ]
    }
}

impl DynamoDbError {
    fn from_response(response: &HttpResponse) -> Self {
        let body = response.json();
        let name = body["__type"].as_str().and_then(|name| name.rsplit('#').next()).unwrap_or_default();
        let message = body["message"].as_str().or(body["Message"].as_str()).unwrap_or_default();
        Self { status: response.status, name: name.to_owned(), message: message.to_owned() }
    }
}
