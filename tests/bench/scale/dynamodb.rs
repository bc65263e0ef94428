//! The cost of the DynamoDB API, relative to the HTTP API on a `.cas` table of the same cluster.
//!
//! Both sides use persistent HTTP/1.1 connections without TLS to all three nodes, and authenticate every request: one
//! with a signature, the other with a bearer token. An item has ten string attributes and takes about 1 KiB.

use std::cell::Cell;
use std::fmt::Write as _;
use std::time::{Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use quorate_bench::cluster::LocalClusterOptions;
use quorate_bench::store::Signer;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Servers as _, default_nodes, wait_for};
use crate::http::HttpConnection;
use crate::load::{Keys, closed_loop, fill, scatter, value};
use crate::requests::report_cpu;
use crate::{KIB, Options, ROUNDS, report, report_at_least};

const NODES: usize = 3;
const IN_FLIGHT: usize = 48;
const ITEMS_PER_WORKER: u64 = 400;
/// The number of items that a query, a range or a scan returns.
const PAGE_ITEMS: u64 = 10;
const COUNTER_WRITERS: usize = 16;
const TRANSACTION_ITEMS: u64 = 4;
/// The number of items that have expired when TTL is enabled. As many others have not.
const EXPIRED_ITEMS: u64 = 24_000;

/// A connection to a node's DynamoDB listener, which signs its requests.
struct SigningConnection {
    http: HttpConnection,
    signer: Signer,
}

impl SigningConnection {
    async fn call(&mut self, operation: &str, request: &Value) -> Result<Vec<u8>> {
        self.http.dynamodb(&self.signer, operation, request.to_string().as_bytes()).await
    }

    /// Creates a table. `features` has further parameters of the request.
    async fn create_table(&mut self, name: &str, mut features: Value) -> Result<()> {
        let mut request = json!({
            "TableName": name,
            "BillingMode": "PAY_PER_REQUEST",
            "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}, {"AttributeName": "sk", "KeyType": "RANGE"}],
            "AttributeDefinitions":
                [{"AttributeName": "pk", "AttributeType": "S"}, {"AttributeName": "sk", "AttributeType": "N"}],
        });
        for (name, value) in features.as_object_mut().into_iter().flatten() {
            request[name] = value.take();
        }
        self.call("CreateTable", &request).await.map(drop)
    }

    async fn put(&mut self, table: &str, key: Value, seed: u64) -> Result<()> {
        self.call("PutItem", &put_request(table, key, seed)).await.map(drop)
    }
}

/// Returns the put of an item whose attributes depend on `seed`. A put of the stored attributes would write nothing.
fn put_request(table: &str, mut item: Value, seed: u64) -> Value {
    for (index, bytes) in value(seed, 480).chunks(48).enumerate() {
        item[format!("field{index}")] = json!({"S": hex(bytes)});
    }
    json!({"TableName": table, "Item": item})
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

    /// Returns the key of item `number` with the key of the index, which groups the same items as the table's.
    fn indexed_key(&self, number: u64) -> Value {
        let mut key = self.key(number);
        key["owner"] = key["pk"].clone();
        key
    }

    /// Queries the items that share the partition key of item `number`.
    async fn query(&mut self, number: u64) -> Result<()> {
        let request = json!({
            "TableName": "items",
            "KeyConditionExpression": "pk = :pk",
            "ExpressionAttributeValues": {":pk": {"S": self.partition_key(number)}},
        });
        require_items(&self.dynamodb.call("Query", &request).await?, PAGE_ITEMS)
    }

    /// Gets the native item `number`, and replaces it `writes` times by compare-and-set.
    async fn get_and_replace(&mut self, number: u64, writes: u64, seed: u64) -> Result<()> {
        let path = self.path(number);
        let mut response = self.native.send("GET", &path, "", &[]).await?;
        for _ in 0..writes {
            let condition = format!("if-match: {}\r\n", response.header("etag")?);
            response = self.native.send("PUT", &path, &condition, &value(seed, KIB)).await?;
        }
        Ok(())
    }
}

async fn start(options: &Options) -> Result<(Cluster, Vec<Worker>)> {
    let cluster = Cluster::start(&LocalClusterOptions { dynamodb: true, ..default_nodes(options) }).await?;
    let workers = connect(&cluster).await?;
    Ok((cluster, workers))
}

async fn connect(cluster: &Cluster) -> Result<Vec<Worker>> {
    let key = cluster.nodes.create_access_key().await?;
    let mut workers = Vec::new();
    for index in 0..IN_FLIGHT {
        let address = cluster.nodes.dynamodb_address(index % NODES);
        let http = HttpConnection::open(address, None).await?;
        let dynamodb = SigningConnection { http, signer: Signer::new(key.clone()) };
        workers.push(Worker { index: index as u64, native: cluster.http(index % NODES).await?, dynamodb });
    }
    Ok(workers)
}

pub(crate) async fn figures(options: &Options) -> Result<()> {
    let (cluster, mut workers) = start(options).await?;
    workers[0].dynamodb.create_table("items", Value::Null).await?;
    request_costs(options, &cluster, &mut workers).await?;
    shared_counter(options, &cluster, &mut workers[..COUNTER_WRITERS]).await?;
    drop(cluster);
    expiry_rate(options).await?;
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

    let range = async |worker: &mut Worker, number| {
        let path = format!("/v1/range/items.cas/{}", worker.partition_key(number));
        require_items(&worker.native.request("GET", &path, &[]).await?, PAGE_ITEMS)
    };
    comparison.run("CPU of Query / range, 10 items", 2.0, Worker::query, range).await?;

    let get_and_cas = async |worker: &mut Worker, number| worker.get_and_replace(number, 1, seed()).await;
    let put_item = async |worker: &mut Worker, number| worker.dynamodb.put("items", worker.key(number), seed()).await;
    comparison.run("CPU of PutItem / (get + compare-and-set)", 1.25, put_item, &get_and_cas).await?;
    let update_item = async |worker: &mut Worker, number| {
        worker.dynamodb.call("UpdateItem", &increment(&worker.key(number))).await.map(drop)
    };
    comparison.run("CPU of UpdateItem / (get + compare-and-set)", 1.25, update_item, &get_and_cas).await?;

    transaction_cost(&mut comparison, &seed).await?;
    index_costs(&mut comparison, &seed).await?;
    // The sweeper's passes over this table would add to the other figures.
    stream_cost(&mut comparison, &seed).await
}

async fn transaction_cost(comparison: &mut Comparison<'_>, seed: &impl Fn() -> u64) -> Result<()> {
    let count = comparison.count;
    let numbers = |first: u64| (first..first + TRANSACTION_ITEMS).map(move |number| number % count);
    let transaction = async |worker: &mut Worker, first| {
        let put = |number| json!({"Put": put_request("items", worker.key(number), seed())});
        let puts: Vec<_> = numbers(first).map(put).collect();
        let request = json!({"TransactItems": puts, "ClientRequestToken": seed().to_string()});
        worker.dynamodb.call("TransactWriteItems", &request).await.map(drop)
    };
    let native = async |worker: &mut Worker, first| {
        for number in numbers(first) {
            worker.get_and_replace(number, 2, seed()).await?;
        }
        let record = format!("/v1/kv/records.cas/{}", seed());
        for _ in 0..3 {
            worker.native.request("PUT", &record, &value(seed(), 128)).await?;
        }
        worker.native.request("DELETE", &record, &[]).await.map(drop)
    };
    comparison.run("CPU of a transaction of 4 puts / (4 gets + 12 writes)", 1.25, transaction, native).await
}

async fn index_costs(comparison: &mut Comparison<'_>, seed: &impl Fn() -> u64) -> Result<()> {
    let attribute = |name, kind| json!({"AttributeName": name, "AttributeType": kind});
    let index = json!({
        "AttributeDefinitions": [attribute("pk", "S"), attribute("sk", "N"), attribute("owner", "S")],
        "GlobalSecondaryIndexes": [{
            "IndexName": "by-owner",
            "KeySchema": [{"AttributeName": "owner", "KeyType": "HASH"}],
            "Projection": {"ProjectionType": "ALL"},
        }],
    });
    let indexed_put =
        async |worker: &mut Worker, number| worker.dynamodb.put("indexed", worker.indexed_key(number), seed()).await;
    comparison.load("indexed", index, &indexed_put).await?;

    let query = async |worker: &mut Worker, number| {
        let request = json!({
            "TableName": "indexed",
            "IndexName": "by-owner",
            "KeyConditionExpression": "#owner = :owner",
            "ExpressionAttributeNames": {"#owner": "owner"},
            "ExpressionAttributeValues": {":owner": {"S": worker.partition_key(number)}},
        });
        require_items(&worker.dynamodb.call("Query", &request).await?, PAGE_ITEMS)
    };
    let range_and_gets = async |worker: &mut Worker, number: u64| {
        worker.native.request("GET", &format!("/v1/range/items.cas/{}", worker.partition_key(number)), &[]).await?;
        for offset in 0..PAGE_ITEMS {
            let path = worker.path(number - number % PAGE_ITEMS + offset);
            require_items(&worker.native.request("GET", &path, &[]).await?, 1)?;
        }
        Ok(())
    };
    comparison.run("CPU of a Query of an index / (range + 10 gets)", 1.25, query, range_and_gets).await?;

    let put = async |worker: &mut Worker, number| worker.dynamodb.put("items", worker.key(number), seed()).await;
    comparison.run("CPU of PutItem, same index key / no index", 1.25, indexed_put, put).await?;
    let moving_put = async |worker: &mut Worker, number| {
        let mut item = worker.key(number);
        item["owner"] = json!({"S": seed().to_string()});
        worker.dynamodb.put("indexed", item, seed()).await
    };
    let native = async |worker: &mut Worker, number| {
        worker.get_and_replace(number, 1, seed()).await?;
        let entry = format!("/v1/kv/entries.cas/{}", seed());
        worker.native.request("PUT", &entry, &value(seed(), 32)).await?;
        worker.native.request("DELETE", &entry, &[]).await.map(drop)
    };
    comparison.run("CPU of PutItem, new index key / (get + 3 writes)", 1.25, moving_put, native).await
}

async fn stream_cost(comparison: &mut Comparison<'_>, seed: &impl Fn() -> u64) -> Result<()> {
    let stream = json!({"StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"}});
    let put = async |table, worker: &mut Worker, number| worker.dynamodb.put(table, worker.key(number), seed()).await;
    let streamed = async |worker: &mut Worker, number| put("streamed", worker, number).await;
    comparison.load("streamed", stream, &streamed).await?;
    let plain = async |worker: &mut Worker, number| put("items", worker, number).await;
    comparison.run("CPU of PutItem, with a stream / without", 4.0, streamed, plain).await
}

/// Enables TTL on a table in which half of the items have expired, and measures the time until they are deleted.
async fn expiry_rate(options: &Options) -> Result<()> {
    let (cluster, mut workers) = start(options).await?;
    let count = 2 * options.scaled(EXPIRED_ITEMS).div_ceil(IN_FLIGHT as u64);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    let put = async |worker: &mut Worker, number: u64| {
        let mut item = worker.key(number);
        item["expires"] = json!({"N": if number.is_multiple_of(2) { now - 60 } else { now + 86_400 }.to_string()});
        worker.dynamodb.put("sessions", item, number).await
    };
    Comparison { options, cluster: &cluster, workers: &mut workers, count }.load("sessions", Value::Null, &put).await?;

    let ttl =
        json!({"TableName": "sessions", "TimeToLiveSpecification": {"Enabled": true, "AttributeName": "expires"}});
    let started = Instant::now();
    workers[0].dynamodb.call("UpdateTimeToLive", &ttl).await?;
    let expected = (count / 2 * IN_FLIGHT as u64) as f64;
    wait_for("the expired items to be deleted", async || {
        let counts = (0..NODES).map(|node| cluster.metric(node, "quorate_dynamodb_expired_items_total"));
        let deleted: f64 = try_join_all(counts).await?.iter().sum();
        ensure!(deleted >= expected, "{deleted} of {expected} are");
        Ok(())
    })
    .await?;
    let seconds = started.elapsed().as_secs_f64();
    report_at_least(
        "Expired items deleted per second",
        expected / seconds,
        1_000.0,
        format!("{expected} in {seconds:.1} s"),
    );
    Ok(())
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
    /// Creates a table, and has each worker put its items.
    async fn load(
        &mut self,
        table: &str,
        features: Value,
        put: &impl AsyncFn(&mut Worker, u64) -> Result<()>,
    ) -> Result<()> {
        self.workers[0].dynamodb.create_table(table, features).await?;
        let count = self.count;
        let loads = self.workers.iter_mut().map(async |worker| {
            for number in 0..count {
                put(worker, number).await?;
            }
            anyhow::Ok(())
        });
        try_join_all(loads).await.map(drop)
    }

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

/// A cluster with a table of [`PAGE_ITEMS`] items.
struct SmallTable {
    cluster: Cluster,
    connection: SigningConnection,
}

impl SmallTable {
    async fn start(nodes: LocalClusterOptions) -> Result<Self> {
        let cluster = Cluster::start(&LocalClusterOptions { dynamodb: true, ..nodes }).await?;
        let mut worker = connect(&cluster).await?.swap_remove(0);
        worker.dynamodb.create_table("small", Value::Null).await?;
        for number in 0..PAGE_ITEMS {
            worker.dynamodb.put("small", worker.key(number * PAGE_ITEMS), number).await?;
        }
        Ok(Self { cluster, connection: worker.dynamodb })
    }

    /// Returns the CPU time of a scan in one round.
    async fn scan_cost(&mut self, options: &Options) -> Result<f64> {
        // The node may have closed the idle connection.
        self.connection.http = HttpConnection::open(self.connection.http.peer_address()?, None).await?;
        let scan = async |connection: &mut SigningConnection, _| {
            require_items(&connection.call("Scan", &json!({"TableName": "small"})).await?, PAGE_ITEMS)
        };
        let connections = std::slice::from_mut(&mut self.connection);
        Ok(closed_loop(&self.cluster, options.round(1), connections, scan).await?.per_operation.cpu_us)
    }
}

async fn scan_cost(options: &Options) -> Result<()> {
    let mut shared = SmallTable::start(default_nodes(options)).await?;
    let mut alone = SmallTable::start(default_nodes(options)).await?;
    fill(&shared.cluster.client, Keys::Distinct("large"), 0..options.scaled(1_000_000), 128).await?;
    shared.cluster.wait_until_idle().await?;
    let mut shared_costs = Vec::new();
    let mut alone_costs = Vec::new();
    for _ in 0..ROUNDS {
        shared_costs.push(shared.scan_cost(options).await?);
        alone_costs.push(alone.scan_cost(options).await?);
    }
    report_cpu("CPU of a Scan of 10 items, next to a million / alone", shared_costs, alone_costs, 2.0);
    Ok(())
}

pub(crate) async fn partition_costs(options: &Options) -> Result<()> {
    const COUNTS: [u32; 3] = [64, 256, 1_024];
    let mut tables = Vec::new();
    for partitions in COUNTS {
        let storage = vec![("write_buffers", "512 MiB")];
        tables.push(SmallTable::start(LocalClusterOptions { partitions, storage, ..default_nodes(options) }).await?);
    }
    let compare = |figure: &str, costs: [Vec<f64>; 3], target| {
        for (count, measured) in COUNTS.iter().zip(&costs).skip(1) {
            report_cpu(
                &format!("CPU of {figure}, {count} partitions / 64"),
                measured.clone(),
                costs[0].clone(),
                target,
            );
        }
    };
    let mut scans = [const { Vec::new() }; 3];
    let mut idle = scans.clone();
    let mut inserts = scans.clone();
    for _ in 0..ROUNDS {
        let before: Vec<_> = tables.iter().map(|table| table.cluster.usage()).collect::<Result<_>>()?;
        let period = options.round(10);
        tokio::time::sleep(period).await;
        for ((table, before), idle) in tables.iter().zip(before).zip(&mut idle) {
            idle.push((table.cluster.usage()? - before).cpu_us / period.as_secs_f64() / NODES as f64);
        }
        for (table, scans) in tables.iter_mut().zip(&mut scans) {
            scans.push(table.scan_cost(options).await?);
        }
    }
    compare("an idle node per second", idle, 2.0);
    compare("a Scan of 10 items", scans, 2.0);
    // Twice the write buffers, so that the flushes count.
    let count = options.scaled(250_000);
    for (SmallTable { cluster, .. }, inserts) in tables.into_iter().zip(&mut inserts) {
        let before = cluster.usage()?;
        fill(&cluster.client, Keys::Distinct("large"), 0..count, 4_000).await?;
        inserts.push((cluster.usage()? - before).cpu_us / count as f64);
    }
    compare("an insert of 4 KB", inserts, 1.2);
    Ok(())
}
