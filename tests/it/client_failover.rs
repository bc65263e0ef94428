//! Tests that the Rust client and the CLI work around a faulty node and around their own outdated credentials.

use std::fs;

use quorate_client::{Client, ClientOptions};
use tokio::runtime::Runtime;

use crate::support::{ClusterOptions, PROGRAM, TestCluster, address, runtime, shell};
use crate::wait_for;

fn put(runtime: &Runtime, client: &Client) -> Result<(), String> {
    runtime.block_on(client.put(address("t", "k"), "v").send()).map(drop).map_err(|error| error.to_string())
}

/// The node accepts the connections of administrators, and comes first in the profile.
#[test]
#[ignore = "system"]
fn member_with_an_empty_disk_is_skipped() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = runtime();
    let options = ClientOptions::new(cluster.addresses(), cluster.credentials("ops"));
    let client = runtime.block_on(Client::connect(options)).unwrap();
    // Of the members that a client is connected to, it asks the one with the lowest ID first.
    let name = client.view().roster.members()[0].name.clone();
    let node = ["n1", "n2", "n3"].iter().position(|candidate| *candidate == name).unwrap();
    cluster.nodes[node].kill();
    fs::remove_dir_all(cluster.path(&name)).unwrap();
    cluster.start_node(node);
    wait_for("the node accepts connections", || {
        runtime.block_on(client.status(&name)).map_err(|error| error.to_string())
    });
    runtime.block_on(client.tables().all()).unwrap();
    put(&runtime, &client).unwrap();

    let profile = fs::read_to_string(cluster.path("client.toml")).unwrap();
    let profile = profile.replace("nodes = [", &format!("nodes = [\"{}\", ", cluster.address(node)));
    cluster.write("client.toml", profile);
    cluster.access("list").expect_code(0);
    cluster.as_app("cluster change --admin ops --weight n2=2").expect_code(0);
}

#[test]
#[ignore = "system"]
fn running_client_follows_a_revocation_and_a_new_ca() {
    let mut cluster = TestCluster::start(ClusterOptions { nodes: 1, partitions: 4, ..ClusterOptions::SMALL });
    let directory = cluster.path("");
    let run = |line: &str| shell(&line.replace("quorate", PROGRAM), &directory).expect_code(0);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    put(&runtime, &client).unwrap();

    run("quorate cert renew app");
    cluster.access("cert revoke client/app --keep certs/app.crt").expect_code(0);
    wait_for("the client uses its new certificate", || put(&runtime, &client));

    run(&format!("quorate cert ca --dir new --cluster {}", client.view().cluster));
    run("for name in n1 app; do quorate cert renew $name --dir new --from certs/$name.crt; done; cp new/* certs");
    cluster.nodes[0].wait_for_log("reloaded the certificate");
    // A status request needs a new connection.
    wait_for("the client trusts the new CA", || {
        runtime.block_on(client.status("n1")).map_err(|error| error.to_string())
    });
    wait_for("the client has reconnected", || put(&runtime, &client));
}
