//! The cost of the DynamoDB API, relative to the HTTP API on a `.cas` table of the same cluster.
//!
//! Both sides use persistent HTTP/1.1 connections without TLS to all three nodes, and authenticate every request: one
//! with a signature, the other with a bearer token. An item has ten string attributes and takes about 1 KiB.

use std::cell::Cell;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use quorate_bench::cluster::LocalClusterOptions;
use ring::digest::{SHA256, digest};
use ring::hmac;
use serde_json::{Value, json};

use crate::cluster::{Cluster, default_nodes};
use crate::http::HttpConnection;
use crate::load::{Keys, closed_loop, fill, scatter, value};
use crate::requests::report_cpu;
use crate::{KIB, Options, ROUNDS, report};

const NODES: usize = 3;
const IN_FLIGHT: usize = 48;
const ITEMS_PER_WORKER: u64 = 400;
/// The number of items that a query, a range or a scan returns.
const PAGE_ITEMS: u64 = 10;
const COUNTER_WRITERS: usize = 16;

/// A connection to a node's DynamoDB listener, which signs its requests.
struct SigningConnection {
    http: HttpConnection,
    address: SocketAddr,
    key_id: String,
    secret: String,
}

impl SigningConnection {
    async fn call(&mut self, operation: &str, request: &Value) -> Result<Vec<u8>> {
        const SIGNED: &str = "host;x-amz-date;x-amz-target";
        let sha256 = |text: &str| hex(digest(&SHA256, text.as_bytes()).as_ref());
        let sign = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let body = request.to_string();
        let date = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
        let scope = format!("{}/us-east-1/dynamodb/aws4_request", &date[..8]);
        let headers = format!("x-amz-date:{date}\nx-amz-target:DynamoDB_20120810.{operation}\n");
        let canonical = format!("POST\n/\n\nhost:{}\n{headers}\n{SIGNED}\n{}", self.address, sha256(&body));
        let key = scope.split('/').fold(format!("AWS4{}", self.secret).into_bytes(), sign);
        let signature = hex(&sign(key, &format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", sha256(&canonical))));
        let headers = format!(
            "{}content-type: application/x-amz-json-1.0\r\nauthorization: AWS4-HMAC-SHA256 Credential={}/{scope}, \
             SignedHeaders={SIGNED}, Signature={signature}\r\n",
            headers.replace('\n', "\r\n"),
            self.key_id
        );
        Ok(self.http.send("POST", "/", &headers, body.as_bytes()).await?.body)
    }

    async fn create_table(&mut self, name: &str) -> Result<()> {
        let request = json!({
            "TableName": name,
            "BillingMode": "PAY_PER_REQUEST",
            "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}, {"AttributeName": "sk", "KeyType": "RANGE"}],
            "AttributeDefinitions":
                [{"AttributeName": "pk", "AttributeType": "S"}, {"AttributeName": "sk", "AttributeType": "N"}],
        });
        self.call("CreateTable", &request).await.map(drop)
    }

    /// Writes an item whose attributes depend on `seed`. A put of the stored attributes would write nothing.
    async fn put(&mut self, table: &str, mut item: Value, seed: u64) -> Result<()> {
        for (index, bytes) in value(seed, 480).chunks(48).enumerate() {
            item[format!("field{index}")] = json!({"S": hex(bytes)});
        }
        self.call("PutItem", &json!({"TableName": table, "Item": item})).await.map(drop)
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a string accepts any text");
        text
    })
}

/// The connections of one client to one node. Its items are its own, so that writers do not compete.
struct Worker {
    index: u64,
    native: HttpConnection,
    dynamodb: SigningConnection,
}

impl Worker {
    /// Returns the DynamoDB key of the worker's item `number`. Consecutive items share a partition key.
    fn key(&self, number: u64) -> Value {
        json!({"pk": {"S": self.partition_key(number)}, "sk": {"N": (number % PAGE_ITEMS).to_string()}})
    }

    fn path(&self, number: u64) -> String {
        format!("/v1/kv/items.cas/{}/{}", self.partition_key(number), number % PAGE_ITEMS)
    }

    fn partition_key(&self, number: u64) -> String {
        format!("{}-{}", self.index, number / PAGE_ITEMS)
    }
}

async fn start(options: &Options) -> Result<(Cluster, Vec<Worker>)> {
    let cluster = Cluster::start(&LocalClusterOptions { dynamodb: true, ..default_nodes(options) }).await?;
    let (key_id, secret) = cluster.nodes.create_access_key().await?;
    let mut workers = Vec::new();
    for index in 0..IN_FLIGHT {
        let address = cluster.nodes.dynamodb_address(index % NODES);
        let http = HttpConnection::open(address, None).await?;
        let dynamodb = SigningConnection { http, address, key_id: key_id.clone(), secret: secret.clone() };
        workers.push(Worker { index: index as u64, native: cluster.http(index % NODES).await?, dynamodb });
    }
    Ok((cluster, workers))
}

pub(crate) async fn figures(options: &Options) -> Result<()> {
    let (cluster, mut workers) = start(options).await?;
    workers[0].dynamodb.create_table("items").await?;
    request_costs(options, &cluster, &mut workers).await?;
    shared_counter(options, &cluster, &mut workers[..COUNTER_WRITERS]).await?;
    drop(cluster);
    scan_cost(options).await
}

async fn request_costs(options: &Options, cluster: &Cluster, workers: &mut [Worker]) -> Result<()> {
    let count = options.scaled(ITEMS_PER_WORKER).next_multiple_of(PAGE_ITEMS);
    let seeds = Cell::new(0_u64);
    let seed = || seeds.replace(seeds.get() + 1);
    try_join_all(workers.iter_mut().map(async |worker| {
        for number in 0..count {
            worker.native.request("PUT", &worker.path(number), &value(seed(), KIB)).await?;
            worker.dynamodb.put("items", worker.key(number), seed()).await?;
        }
        anyhow::Ok(())
    }))
    .await?;
    let mut comparison = Comparison { options, cluster, workers, count };

    let get_item = async |worker: &mut Worker, number| {
        let request = json!({"TableName": "items", "Key": worker.key(number)});
        require_items(&worker.dynamodb.call("GetItem", &request).await?, 1)
    };
    let get = async |worker: &mut Worker, number| {
        require_items(&worker.native.request("GET", &worker.path(number), &[]).await?, 1)
    };
    comparison.run("CPU of GetItem / get", 1.5, get_item, get).await?;

    let query = async |worker: &mut Worker, number| {
        let request = json!({
            "TableName": "items",
            "KeyConditionExpression": "pk = :pk",
            "ExpressionAttributeValues": {":pk": {"S": worker.partition_key(number)}},
        });
        require_items(&worker.dynamodb.call("Query", &request).await?, PAGE_ITEMS)
    };
    let range = async |worker: &mut Worker, number| {
        let path = format!("/v1/range/items.cas/{}", worker.partition_key(number));
        require_items(&worker.native.request("GET", &path, &[]).await?, PAGE_ITEMS)
    };
    comparison.run("CPU of Query / range, 10 items", 2.0, query, range).await?;

    let get_and_cas = async |worker: &mut Worker, number| {
        let path = worker.path(number);
        let condition = format!("if-match: {}\r\n", worker.native.send("GET", &path, "", &[]).await?.header("etag")?);
        worker.native.send("PUT", &path, &condition, &value(seed(), KIB)).await.map(drop)
    };
    let put_item = async |worker: &mut Worker, number| worker.dynamodb.put("items", worker.key(number), seed()).await;
    comparison.run("CPU of PutItem / (get + compare-and-set)", 1.25, put_item, &get_and_cas).await?;
    let update_item = async |worker: &mut Worker, number| {
        worker.dynamodb.call("UpdateItem", &increment(&worker.key(number))).await.map(drop)
    };
    comparison.run("CPU of UpdateItem / (get + compare-and-set)", 1.25, update_item, &get_and_cas).await
}

/// Fails unless a response is large enough for `count` items. Decoding it would take CPU time from the servers.
fn require_items(response: &[u8], count: u64) -> Result<()> {
    ensure!(response.len() as u64 >= count * 1_000, "items are missing: {}", String::from_utf8_lossy(response));
    Ok(())
}

fn increment(key: &Value) -> Value {
    json!({
        "TableName": "items",
        "Key": key,
        "UpdateExpression": "ADD hits :one",
        "ExpressionAttributeValues": {":one": {"N": "1"}},
    })
}

/// A loaded cluster, in which each worker has `count` items in both tables.
struct Comparison<'a> {
    options: &'a Options,
    cluster: &'a Cluster,
    workers: &'a mut [Worker],
    count: u64,
}

impl Comparison<'_> {
    /// Runs alternating rounds of two operations on random items, and reports the ratio of their CPU times.
    async fn run(
        &mut self,
        figure: &str,
        target: f64,
        dynamodb: impl AsyncFn(&mut Worker, u64) -> Result<()>,
        native: impl AsyncFn(&mut Worker, u64) -> Result<()>,
    ) -> Result<()> {
        let mut measured = Vec::new();
        let mut reference = Vec::new();
        for _ in 0..ROUNDS {
            measured.push(self.round(&dynamodb).await?);
            reference.push(self.round(&native).await?);
        }
        report_cpu(figure, measured, reference, target);
        Ok(())
    }

    async fn round(&mut self, operation: &impl AsyncFn(&mut Worker, u64) -> Result<()>) -> Result<f64> {
        let count = self.count;
        let operation = async |worker: &mut Worker, number| operation(worker, scatter(number, count)).await;
        Ok(closed_loop(self.cluster, self.options.round(2), self.workers, operation).await?.per_operation.cpu_us)
    }
}

async fn shared_counter(options: &Options, cluster: &Cluster, writers: &mut [Worker]) -> Result<()> {
    let key = json!({"pk": {"S": "counter"}, "sk": {"N": "0"}});
    let request = increment(&key);
    let errors = Cell::new(0_u32);
    let round = closed_loop(cluster, options.round(10), writers, async |writer, _| {
        if writer.dynamodb.call("UpdateItem", &request).await.is_err() {
            errors.set(errors.get() + 1);
        }
        Ok(())
    })
    .await?;
    let response = writers[0].dynamodb.call("GetItem", &json!({"TableName": "items", "Key": key})).await?;
    let response: Value = serde_json::from_slice(&response)?;
    let sum: f64 = response["Item"]["hits"]["N"].as_str().context("the counter does not exist")?.parse()?;
    let errors = f64::from(errors.get());
    let possible = round.operations - errors..=round.operations;
    ensure!(possible.contains(&sum), "the counter is {sum} instead of {possible:?}");
    report(
        "Errors, 16 writers of one counter on three nodes",
        errors,
        0.0,
        format!("{:.0} updates/s", round.per_second),
    );
    Ok(())
}

async fn scan_cost(options: &Options) -> Result<()> {
    let mut clusters = [start(options).await?, start(options).await?];
    for (_, workers) in &mut clusters {
        workers.truncate(1);
        let worker = &mut workers[0];
        worker.dynamodb.create_table("small").await?;
        for number in 0..PAGE_ITEMS {
            worker.dynamodb.put("small", worker.key(number * PAGE_ITEMS), number).await?;
        }
    }
    fill(&clusters[0].0.client, Keys::Distinct("large"), 0..options.scaled(1_000_000), 128).await?;
    clusters[0].0.wait_until_idle().await?;
    // The nodes may have closed the idle connections.
    for (_, workers) in &mut clusters {
        let connection = &mut workers[0].dynamodb;
        connection.http = HttpConnection::open(connection.address, None).await?;
    }
    let mut costs = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for ((cluster, workers), costs) in clusters.iter_mut().zip(&mut costs) {
            let scan = async |worker: &mut Worker, _| {
                require_items(&worker.dynamodb.call("Scan", &json!({"TableName": "small"})).await?, PAGE_ITEMS)
            };
            costs.push(closed_loop(cluster, options.round(1), workers, scan).await?.per_operation.cpu_us);
        }
    }
    let [shared, alone] = costs;
    report_cpu("CPU of a Scan of 10 items, next to a million / alone", shared, alone, 2.0);
    Ok(())
}
