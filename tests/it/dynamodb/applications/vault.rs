//! Vault with its DynamoDB storage backend, which also holds the lock that elects the active server.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use crate::dynamodb::clients::environment;
use crate::support::backup::Repository;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::{ClusterOptions, HttpClient, Process, TestCluster};
use crate::wait_for;

/// A Vault server that uses one node of a cluster.
struct Vault {
    process: Process,
    http: HttpClient,
    /// The response to the initialization, with the unseal key and the root token.
    keys: Json,
}

impl Vault {
    /// Starts the server with the given index, which is 0 or 1. It is initialized unless there are `keys`.
    fn start(cluster: &TestCluster, clients: &[DynamoDbClient], index: usize, keys: Option<&Json>) -> Self {
        // The cluster has reserved the ports of seven nodes.
        let address = cluster.ports.control(5 + index);
        let config = json!({
            "storage": { "dynamodb": {
                "ha_enabled": "true",
                "endpoint": format!("http://{}", clients[index].http.address),
            } },
            "listener": { "tcp": { "address": address, "tls_disable": true } },
            "api_addr": format!("http://{address}"),
            "disable_mlock": true,
        });
        cluster.write(&format!("vault{index}.json"), config.to_string());
        let line = format!("{}exec vault server -config vault{index}.json", environment(&clients[index]));
        let mut process = Process::new(["-c", &line], &cluster.path(""), &cluster.path(&format!("vault{index}.log")));
        process.set_program("sh");
        process.start();
        process.wait_for_log("Vault server started!");
        let mut vault = Self { process, http: HttpClient::new(address), keys: Json::Null };
        let initialize = || vault.call("PUT", "sys/init", &json!({ "secret_shares": 1, "secret_threshold": 1 }));
        vault.keys = keys.cloned().unwrap_or_else(initialize);
        assert_eq!(vault.call("PUT", "sys/unseal", &json!({ "key": vault.keys["keys"][0] }))["sealed"], false);
        vault
    }

    fn call(&self, method: &str, path: &str, body: &Json) -> Json {
        let token = [("x-vault-token", self.keys["root_token"].as_str().unwrap_or_default())];
        let response = self.http.try_request(method, &format!("/v1/{path}"), &token, body.to_string().as_bytes());
        match response {
            Ok(response) if response.status == 200 => response.json(),
            Ok(response) if response.status == 204 => Json::Null,
            Ok(response) => panic!("{method} {path}: {response}\n{}", self.process.log()),
            Err(error) => panic!("{method} {path}: {error}\n{}", self.process.log()),
        }
    }

    /// Waits until the server is active (status 200) or on standby (429).
    fn wait_for_health(&self, status: u16) {
        wait_for("Vault has the expected role", || match self.http.try_request("GET", "/v1/sys/health", &[], b"")? {
            response if response.status == status => Ok(()),
            response => Err(format!("{response}\n{}", self.process.log())),
        });
    }

    fn put(&self, secrets: &mut BTreeSet<String>, prefix: &str) {
        for name in (0..50).map(|number| format!("{prefix}{number}")) {
            self.call("PUT", &format!("secret/app/{name}"), &json!({ "password": name }));
            secrets.insert(name);
        }
    }

    fn assert_has_exactly(&self, secrets: &BTreeSet<String>) {
        assert_eq!(self.call("GET", "secret/app?list=true", &Json::Null)["data"]["keys"], json!(secrets));
        for name in secrets {
            assert_eq!(self.call("GET", &format!("secret/app/{name}"), &Json::Null)["data"]["password"], json!(name));
        }
    }
}

#[test]
#[ignore = "soak-dynamodb"]
fn vault_fails_over_when_a_node_dies_and_starts_from_a_restored_backup() {
    let (mut cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::DURABLE);
    let first = Vault::start(&cluster, &clients, 0, None);
    first.wait_for_health(200);
    let second = Vault::start(&cluster, &clients, 1, Some(&first.keys));
    second.wait_for_health(429);
    let mut secrets = BTreeSet::new();
    first.call("POST", "sys/mounts/secret", &json!({ "type": "kv" }));
    first.put(&mut secrets, "early");
    // Vault removes the directory if a short page suggests that it is empty, so leave tombstones at its start.
    for name in std::iter::from_fn(|| secrets.pop_first()).take(30) {
        first.call("DELETE", &format!("secret/app/{name}"), &Json::Null);
    }

    // The active server can no longer renew its lock.
    cluster.nodes[0].kill();
    second.wait_for_health(200);
    second.assert_has_exactly(&secrets);
    second.put(&mut secrets, "late");
    cluster.start_node(0);
    cluster.wait_all_ready();
    first.wait_for_health(429);
    first.assert_has_exactly(&secrets);

    let repository = Repository::local();
    let backup = |cluster: &mut TestCluster, line: &str| {
        repository.command(line).env("QUORATE_PROFILE", cluster.path("admin.toml")).run().expect_code(0);
    };
    backup(&mut cluster, "create");
    let keys = first.keys.clone();
    drop((first, second, cluster));

    let (mut cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    backup(&mut cluster, "restore latest --yes");
    let restored = Vault::start(&cluster, &clients, 0, Some(&keys));
    restored.wait_for_health(200);
    restored.put(&mut secrets, "restored");
    restored.assert_has_exactly(&secrets);
}
