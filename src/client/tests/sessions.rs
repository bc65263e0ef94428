//! Tests of connecting, reconnecting and admin sessions.

use std::net::UdpSocket;

use quorate_pki::Role;
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::version::{TokenKey, TokenKeys};
use quorate_protocol::wire::ClusterSpec;

use super::*;

#[tokio::test]
async fn connect_succeeds_if_any_seed_node_responds() {
    let cluster = FakeCluster::start().await;
    // The first two seeds are an unresponsive port and a stopped node.
    let unresponsive = UdpSocket::bind("127.0.0.1:0").unwrap();
    cluster.nodes[0].stop();
    let mut options = cluster.options();
    options.nodes.insert(0, unresponsive.local_addr().unwrap().into());
    let client = within("a view", Client::connect(options)).await.unwrap();
    for n in 0..20 {
        client.put(address(&format!("key {n}")), "x").send().await.unwrap();
    }
}

#[tokio::test]
async fn every_node_that_was_tried_is_in_the_error() {
    let cluster = FakeCluster::start().await;
    let mut options = cluster.options();
    options.timeouts.connect = Duration::from_millis(400);
    cluster.nodes.iter().for_each(|node| node.stop());
    let failed = within("the connection attempt to fail", Client::connect(options.clone())).await;
    let error = failed.map(drop).unwrap_err().to_string();
    for address in cluster.addresses() {
        assert!(error.contains(&address.to_string()), "{error}");
    }
    options.nodes.clear();
    assert!(matches!(Client::connect(options).await, Err(ClientError::NoNodes)));
}

#[tokio::test]
async fn certificate_of_another_cluster_is_rejected() {
    let (cluster, other) = (FakeCluster::start().await, FakeCluster::start().await);
    let mut options = cluster.options();
    options.nodes = other.options().nodes;
    assert!(matches!(Client::connect(options).await, Err(ClientError::Unreachable { .. })));
}

#[tokio::test]
async fn node_restarted_with_different_ports_is_used_again() {
    let (cluster, client) = start().await;
    let item = address("item");
    let first = cluster.owners(&item)[0].clone();
    client.put(item.clone(), "x").send().await.unwrap();
    first.stop();
    client.put(item.clone(), "y").send().await.unwrap();
    cluster.run(&first, 3).await;
    let is_contacted = |requests: &[LoggedRequest]| requests.iter().any(|request| request.node == first.id);
    let requests = within("the first owner", get_until(&cluster, &client, &item, is_contacted)).await;
    assert_eq!(requests[0].shard, partition(&item).as_index() % 3);
}

#[tokio::test]
async fn status_accepts_a_node_name_or_id() {
    let (cluster, client) = start().await;
    assert_eq!(client.status("n2").await.unwrap().node, cluster.nodes[1].id);
    assert_eq!(client.status(&cluster.nodes[2].id.to_string()).await.unwrap().name, "n3");
    assert!(matches!(client.status("n9").await, Err(ClientError::NoSuchNode(name)) if name == "n9"));
}

#[tokio::test]
async fn bootstrap_requests_require_an_admin_certificate() {
    let cluster = FakeCluster::start().await;
    let view = cluster.view.lock().unwrap().clone();
    let spec = ClusterSpec {
        cluster: view.cluster,
        roster: view.roster,
        parameters: view.parameters,
        layout: view.layout,
        token_keys: TokenKeys { current: TokenKey::new(1, [9; 16]), previous: None },
        tables: Vec::new(),
    };
    let dial = async |role| {
        AdminClient::connect(&cluster.credentials(role), cluster.addresses()[0], Duration::from_secs(5)).await.unwrap()
    };
    let client = dial(Role::client("app").unwrap()).await;
    client.ping().await.unwrap();
    assert_eq!(client.node(), Some(cluster.nodes[0].id));
    let rejected = client.state().await.unwrap_err();
    assert_eq!(rejected.code(), Some(FailureCode::NotAllowed), "{rejected}");

    let admin = dial(Role::admin("ops").unwrap()).await;
    assert_eq!(admin.state().await.unwrap().spec, None);
    assert_eq!(admin.create(&spec, FormatLevel::LATEST).await.unwrap().spec, Some(spec.clone()));
    assert_eq!(admin.state().await.unwrap().spec, Some(spec));
    admin.close().await;
}

#[test]
fn client_can_be_used_from_another_runtime() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (own_runtime, other_runtime) = (runtime(), runtime());
    let (_cluster, client) = own_runtime.block_on(start());
    other_runtime.block_on(async { client.put(address("item"), "x").send().await.unwrap() });
    // Requests must fail instead of hanging after the client's runtime has shut down.
    drop(own_runtime);
    let error = other_runtime.block_on(async {
        client.get(address("item")).timeout(Duration::from_millis(200)).send().await.map(drop).unwrap_err()
    });
    assert!(matches!(error, ClientError::NoResponse { .. }), "{error}");
}
