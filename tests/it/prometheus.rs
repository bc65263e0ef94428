//! Checks the configuration, rules and dashboards in `grafana/` with a real Prometheus that scrapes a cluster.
//!
//! On a three-node cluster under load, the expressions of every panel and recording rule must be valid and return a
//! number. No alert may fire on that healthy cluster, so alerts have `promtool` test cases
//! (`grafana/tests/alerts.yml`), and one alert is triggered by killing a node. `promtool` also lints the metrics, the
//! rules and the configuration.
//!
//! Both programs come from Debian's `prometheus` package, which `make deps-system` installs.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use serde_json::Value as Json;

use crate::bench_run::bench_command;
use crate::dashboards::{dashboard, dashboards, expressions, grafana, panels, read, title};
use crate::support::dynamodb::DynamoDbClient;
use crate::support::flood::StopOnDrop;
use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, HttpClient, TestCluster, item_path, path_string, shell};
use crate::wait_for;

/// A Prometheus child process that is killed on drop.
struct Prometheus {
    child: Child,
    agent: ureq::Agent,
    address: SocketAddr,
}

impl Prometheus {
    /// Starts Prometheus with the sample configuration for `cluster`, and waits until it is ready.
    fn start(cluster: &TestCluster) -> Self {
        let directory = cluster.path("prometheus");
        fs::create_dir(&directory).expect("create the directory");
        for rules in ["rules.yml", "alerts.yml"] {
            fs::copy(grafana(rules), directory.join(rules)).expect("copy the rules");
        }
        let configuration = configuration(&cluster.http_clients());
        fs::write(directory.join("prometheus.yml"), configuration).expect("write the configuration");
        let address = cluster.ports.http(3);
        let log = fs::File::create(directory.join("prometheus.log")).expect("create the log file");
        let child = Command::new("prometheus")
            .arg(format!("--config.file={}", path_string(&directory.join("prometheus.yml"))))
            .arg(format!("--storage.tsdb.path={}", path_string(&directory.join("tsdb"))))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("clone the file handle"))
            .stderr(log)
            .spawn();
        let child = child.unwrap_or_else(|error| panic!("prometheus: {error}; `make deps-system` installs it"));
        let prometheus = Self { child, agent: ureq::Agent::new_with_defaults(), address };
        wait_for("Prometheus is ready", || prometheus.get("/-/ready"));
        prometheus
    }

    fn get(&self, target: &str) -> Result<String, String> {
        let response = self.agent.get(format!("http://{}{target}", self.address)).call();
        let mut response = response.map_err(|error| format!("{target}: {error}"))?;
        response.body_mut().read_to_string().map_err(|error| format!("{target}: {error}"))
    }

    /// Runs an instant query and returns its first finite value. Fails if the expression is invalid or has no such
    /// value.
    fn query(&self, expression: &str) -> Result<f64, String> {
        // An invalid expression returns an error status, for which ureq would discard the body with the message.
        let body =
            self.agent.post(format!("http://{}/api/v1/query", self.address)).config().http_status_as_error(false);
        let response = body.build().send_form([("query", expression)]);
        let text = response.map_err(|error| error.to_string())?.body_mut().read_to_string();
        let json: Json = serde_json::from_str(&text.map_err(|error| error.to_string())?).map_err(|e| e.to_string())?;
        if json["status"] != "success" {
            return Err(format!("invalid: {}", json["error"]));
        }
        let results = json["data"]["result"].as_array().cloned().unwrap_or_default();
        let mut values = results.iter().filter_map(|result| result["value"][1].as_str()?.parse::<f64>().ok());
        let finite = values.find(|value| value.is_finite());
        finite.ok_or_else(|| format!("no finite value: {}", json["data"]))
    }

    /// Returns the state of each pending or firing alert, keyed by name.
    fn alerts(&self) -> Result<BTreeMap<String, String>, String> {
        let json: Json = serde_json::from_str(&self.get("/api/v1/alerts")?).map_err(|error| error.to_string())?;
        let alerts = json["data"]["alerts"].as_array().cloned().unwrap_or_default();
        let text = |value: &Json| value.as_str().unwrap_or_default().to_owned();
        Ok(alerts.iter().map(|alert| (text(&alert["labels"]["alertname"]), text(&alert["state"]))).collect())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        self.child.kill().and_then(|()| self.child.wait()).map_or_default(drop);
    }
}

/// Returns the sample Prometheus configuration with one-second intervals and this cluster's addresses.
fn configuration(http_clients: &[HttpClient]) -> String {
    let mut text = read("prometheus.yml").replace("15s", "1s");
    for (node, http) in http_clients.iter().enumerate() {
        let sample = format!("127.0.0.1:{}", 7480 + node);
        assert!(text.contains(&sample), "the sample has a target for each node of `quorate dev`");
        text = text.replace(&sample, &http.address.to_string());
    }
    text
}

/// Substitutes the dashboard variables in a panel's expression, as Grafana does.
fn expanded(expression: &str) -> String {
    let variables = [("$__rate_interval", "10s"), ("$cluster", "dev"), ("$node", ".+")];
    let expanded = variables.iter().fold(expression.to_owned(), |text, (name, value)| text.replace(name, value));
    // `$1` is a capture group of `label_replace`, which Grafana leaves alone.
    assert!(!expanded.replace("$1", "").contains('$'), "unknown variable in {expression}");
    expanded
}

/// Sends reads and writes until `stop` is set, covering siblings, absent items, chunk files and invalid requests.
fn load(http_clients: &[HttpClient], s3: &S3Client, dynamodb: &DynamoDbClient, stop: &AtomicBool) {
    wait_for("the bucket exists", || s3.request("PUT", "/photos", None, b"").check_status(200));
    for round in (0..u64::MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let http = &http_clients[usize::try_from(round).unwrap_or(0) % http_clients.len()];
        for table in ["carts", "orders"] {
            let path = item_path(table, &format!("key {}", round % 50));
            let read = http.get(&path);
            let context = read.header("quorate-context").map(str::to_owned);
            // Of every seven writes, one adds a sibling and one overwrites without a context.
            let context = context.filter(|_| round % 7 > 1);
            let target = if round % 7 == 0 { format!("{path}?sibling=true") } else { path.clone() };
            http.put(&target, context.as_deref(), format!("value {round}").as_bytes());
            http.get(&format!("{path}?quorum=strict&r=3"));
        }
        http.request("POST", "/v1/kv/counters.cas/visits?add=1", &[], b"");
        http.get(&item_path("nowhere", "nothing"));
        http.get("/v1/kv/UPPER/x");
        http.get("/readyz");
        s3.request("GET", "/nowhere/nothing", None, b"");
        if round % 5 == 0 {
            s3.request("PUT", "/photos/large", None, &vec![7; 256 * 1024]);
        }
        dynamodb.call("DescribeTable", serde_json::json!({ "TableName": "nowhere" })).expect_err("the table is absent");
    }
}

/// Runs `promtool` with `input` on its standard input, and returns its combined output.
fn promtool(arguments: &[&str], input: &str) -> Result<String, String> {
    let mut child = Command::new("promtool")
        .args(arguments)
        .current_dir(grafana(""))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("promtool: {error}; `make deps-system` installs it"));
    child.stdin.take().expect("stdin is piped").write_all(input.as_bytes()).expect("write to promtool");
    let output = child.wait_with_output().expect("wait for promtool");
    let result = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(result) } else { Err(format!("promtool {arguments:?}: {result}")) }
}

#[test]
#[ignore = "system"]
fn promtool_accepts_the_configuration_rules_and_alert_tests() {
    let output = promtool(&["check", "config", "prometheus.yml"], "").unwrap();
    assert!(output.contains("SUCCESS: 2 rule files found"), "{output}");
    promtool(&["check", "rules", "--lint-fatal", "rules.yml", "alerts.yml"], "").unwrap();
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let split = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/split_alert_tests.py");
    let line = format!("/usr/bin/python3 -B '{split}' '{}' && promtool test rules *.test", grafana("").display());
    let output = shell(&line, directory.path()).expect_code(0);
    let cases = read("tests/alerts.yml").matches("\n- name: ").count();
    assert!(cases > 0 && output.text().matches("SUCCESS").count() == cases, "{output}");
    let broken = promtool(&["check", "rules"], "groups:\n- name: g\n  rules:\n  - record: r\n    expr: sum(\n");
    assert!(broken.is_err(), "promtool must reject an invalid rule: {broken:?}");
}

#[test]
#[ignore = "system"]
fn every_panel_and_recording_rule_returns_data_under_load() {
    let mut cluster = start_with_all_apis();
    let dynamodb = cluster.dynamodb_clients("reports", "read dynamodb:*");
    let s3 = crate::access_web::s3_client(&cluster, "app");
    let http_clients = cluster.http_clients();
    let prometheus = Prometheus::start(&cluster);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| load(&http_clients, &s3, &dynamodb[0], &stop));
        check_all_queries(&prometheus);
    });
    for http in &http_clients {
        let page = String::from_utf8(http.get("/metrics").expect(200).body).expect("text");
        promtool(&["check", "metrics"], &page).unwrap();
    }
    prometheus.query(r#"quorate_http_requests_total{route="s3 GetObject", status="4xx"} > 0"#).unwrap();
    let firing: Vec<_> = prometheus.alerts().unwrap().into_iter().filter(|(_, state)| state == "firing").collect();
    assert!(firing.is_empty(), "alerts are firing on a healthy cluster: {firing:?}");

    cluster.nodes[2].kill();
    wait_for("the crash triggers an alert", || match prometheus.alerts()?.get("QuorateNodeDown") {
        Some(_) => Ok(()),
        None => Err("no alert yet".to_owned()),
    });
    // The overview tile and the node table both identify the node that is down.
    let overview = dashboard("cluster");
    for name in ["Nodes down", "Nodes"] {
        let panel = panels(&overview).into_iter().find(|panel| title(panel) == name).unwrap();
        let down = format!("({}) == 0", expanded(expressions(panel)[0]));
        prometheus.query(&format!("{down} and on (node) up{{node=\"n3\"}}")).unwrap();
        prometheus.query(&format!("count({down}) == 1")).unwrap();
    }
}

/// Starts three nodes, of which the first serves S3 too.
pub(crate) fn start_with_all_apis() -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions::DURABLE);
    cluster.write_config(0, cluster.config(0) + &cluster.s3_section(0));
    cluster.enable_dynamodb();
    cluster.launch();
    cluster
}

/// Regression test: requests through DynamoDB added no sample to the quorum latency, the rates or the version counts.
#[test]
#[ignore = "system"]
fn first_dashboard_shows_the_load_of_each_api_alone() {
    /// The rate of the load, which is far above that of the nodes' own requests.
    const RATE: u32 = 100;
    let cluster = start_with_all_apis();
    let prometheus = Prometheus::start(&cluster);
    let overview = dashboard("cluster");
    let window = |expression: &str| expanded(&expression.replace("$__rate_interval", "3s").replace("[5m]", "[3s]"));
    let rate = |series: &str| format!("sum(rate({series}[3s]))");
    let samples = [
        r#"quorate_quorum_seconds_count{operation="get"}"#,
        r#"quorate_quorum_seconds_count{operation="put"}"#,
        "quorate_read_versions_count",
        "quorate_table_requests_total",
    ];
    for api in ["native", "http", "dynamodb", "s3"] {
        wait_for("the cluster is idle", || prometheus.query(&format!("{} < {}", rate(samples[1]), RATE / 10)));
        let arguments = format!("--api {api} --table load-{api} --keys 20 --rate {RATE} --warmup 0s --duration 600s");
        let _load = bench_command(&cluster, &arguments).spawn();
        for series in samples {
            wait_for(api, || prometheus.query(&format!("{} > {}", rate(series), RATE / 4)));
        }
        for panel in panels(&overview) {
            for expression in expressions(panel) {
                wait_for(&format!("{api}: {}", title(panel)), || prometheus.query(&window(expression)));
            }
        }
    }
}

fn check_all_queries(prometheus: &Prometheus) {
    for (file, dashboard) in dashboards() {
        for panel in panels(&dashboard) {
            for expression in expressions(panel) {
                let location = format!("{file}.json, {:?}: {expression}", title(panel));
                let query = expanded(expression);
                wait_for(&location, || prometheus.query(&query).map(drop));
            }
        }
        let annotations = dashboard["annotations"]["list"].as_array().cloned().unwrap_or_default();
        for expression in annotations.iter().filter_map(|annotation| annotation["expr"].as_str()) {
            let response = prometheus.query(&expanded(expression));
            assert!(!matches!(&response, Err(why) if why.starts_with("invalid")), "{file}.json: {response:?}");
        }
    }
    for line in read("rules.yml").lines() {
        if let Some(record) = line.trim().strip_prefix("- record: ") {
            wait_for(record, || prometheus.query(record).map(drop));
        }
    }
}
