//! Tests of a client that reaches only the control port of a seed, under another port number.

use std::net::SocketAddr;

use quorate_client::{Client, ClientOptions, wall_clock_now};
use quorate_protocol::access::{AccessPolicy, ResourcePattern};

use crate::support::fault_proxy::{FaultProxy, NodePorts};
use crate::support::{ClusterOptions, ProxyPeer, TestCluster, address, runtime};
use crate::watch::Watcher;

/// With four nodes of two shards each, the seed has to pass requests both to another shard and to other owners.
#[test]
#[ignore = "system"]
fn client_behind_a_port_mapping() {
    let mut cluster =
        TestCluster::prepare(ClusterOptions { nodes: 4, shards: 2, proxy_port_offset: 5, ..ClusterOptions::SMALL });
    let ports = |node| NodePorts { real: cluster.ports.control(node), advertised: cluster.address(node), ports: 3 };
    let network = FaultProxy::start(&[0, 1, 2, 3].map(ports));
    let mappings = [0, 1].map(|node| {
        let real = cluster.ports.control(node);
        NodePorts { real, advertised: SocketAddr::new(real.ip(), real.port() + 4), ports: 1 }
    });
    let _mapper = FaultProxy::start(&mappings);
    cluster.launch_with(&["--partitions", "8"]);
    network.cut(&[ProxyPeer::Clients(0)], &[0, 1, 2, 3].map(ProxyPeer::Node));

    let runtime = runtime();
    let mut options = ClientOptions::new(mappings.iter().map(|mapping| mapping.advertised), cluster.credentials("app"));
    // A request passes two proxies and up to three nodes, each of which other tests can pause.
    options.timeouts.request *= 5;
    let client = runtime.block_on(Client::connect(options)).unwrap();
    let write_and_read = |round| {
        for key in (0..40).map(|key| format!("k{key}")) {
            runtime.block_on(client.put(address("t", &key), "v").strict().send()).unwrap();
            assert_eq!(runtime.block_on(client.get(address("t", &key)).strict().send()).unwrap().values[0].bytes, "v");
            assert_eq!(runtime.block_on(client.add(address("t.cas", &key), 1).send()).unwrap().sum, round);
        }
    };
    let tls = "certificate = \"certs/ops.crt\"\nkey = \"certs/ops.key\"\nca = \"certs/ca.crt\"\n";
    cluster.write("mapped.toml", format!("nodes = [\"{}\"]\n{tls}", mappings[0].advertised));
    let mut watcher = Watcher::start(&cluster, "mapped.toml", "t");
    write_and_read(1);
    assert_eq!(watcher.wait_for_mirror(&cluster, "mapped.toml"), 40);
    drop(watcher);
    assert!(runtime.block_on(client.tables().usage()).missing.is_empty());

    let run = |line: &str| cluster.command("mapped.toml").args(line.split(' ')).run().expect_code(0);
    assert_eq!(run("get k7 --table t").text(), "v");
    assert_eq!(run("export --table t").item_lines().len(), 40);
    assert!(run("table list").text().contains("t.cas"));
    let status = run("status --timeout 1s").text();
    assert_eq!(status.matches("no response (alive to peers)").count(), 3, "{status}");
    let admin = |line: &str| cluster.command("mapped.toml").args(line.split(' ')).args(["--timeout", "1s"]).run();
    let progress = admin("cluster progress").text();
    assert!(progress.contains("alive to its peers") && !progress.contains("--dead"), "{progress}");
    let plan = admin("cluster change --remove n3 --dead --accept-loss").expect_code(0).text();
    assert!(plan.contains("n3 is alive to its peers"), "{plan}");

    // The client moves to its second seed.
    cluster.nodes[0].kill();
    write_and_read(2);

    // Relayed requests need grants too.
    let revocation = AccessPolicy::default().grant_change(
        &"app".parse().unwrap(),
        &ResourcePattern::EVERYTHING,
        None,
        wall_clock_now(),
    );
    cluster.change_access(1, &revocation);
    assert!(runtime.block_on(client.get(address("t", "k7")).send()).is_err_and(|error| error.is_access_denied()));
}
