//! Host names, members that change their addresses, and the reachability check.
//!
//! Each test runs in its own network and mount namespaces, where it controls the hosts file and every loopback address.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;

use quorate_client::{Client, ClientOptions, HostPort};
use quorate_protocol::types::Strictness;
use tokio::runtime::Runtime;

use crate::readiness::wait_for_readyz;
use crate::support::{
    ClusterOptions, CommandOutput, Signal, TestCluster, address, path_string, runtime, shell, shell_with_timeout,
};
use crate::{DEADLINE, poll, wait_for};

/// The environment variable that is set inside the namespaces.
const ISOLATED: &str = "TEST_IS_ISOLATED";
const NAMES: [&str; 3] = ["kv1", "kv2", "kv3"];
const IPS: [&str; 3] = ["127.0.1.1", "127.0.1.2", "127.0.1.3"];
const NEW_IPS: [&str; 3] = ["127.0.2.1", "127.0.2.2", "127.0.2.3"];

/// A test cluster whose nodes use port 7400 on different IP addresses. It exists only inside the namespaces.
struct Network {
    cluster: TestCluster,
    runtime: Runtime,
}

impl Network {
    /// Runs the current test again in new namespaces, and returns `None` once it has passed there.
    fn isolate() -> Option<Self> {
        if std::env::var_os(ISOLATED).is_some() {
            let cluster = TestCluster::prepare(ClusterOptions { nodes: 4, ..ClusterOptions::SMALL });
            return Some(Self { cluster, runtime: runtime() });
        }
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let program = path_string(&std::env::current_exe().expect("the test binary has a path"));
        let test = std::thread::current().name().expect("a test's thread has its name").to_owned();
        let line = format!(
            "touch hosts resolv.conf; echo 'hosts: files dns' >nsswitch.conf; \
             if test \"$(id -u)\" -ne 0; then root='sudo -n'; fi; \
             $root unshare --mount --net --pid --fork --kill-child --mount-proc sh -ec 'ip link set lo up; \
             for file in *; do mount --bind $file /etc/$file; done; {ISOLATED}=1 \"$0\" --ignored --exact {test}' \
             '{program}'"
        );
        shell_with_timeout(&line, dir.path(), 2 * DEADLINE).expect_code(0).expect_stdout(&[" 1 passed"]);
        None
    }

    /// Starts a node that listens on `listen` and advertises `host`.
    fn start(&mut self, node: usize, listen: &str, host: &str) {
        self.cluster.nodes[node].set_env("QUORATE_LISTEN", format!("{listen}:7400"));
        self.cluster.nodes[node].set_env("QUORATE_ADVERTISE", format!("{host}:7400"));
        self.cluster.start_node(node);
    }

    /// Starts a second process with the certificate of n3, on the data directory of n4.
    fn start_second_n3(&mut self, ip: &str) {
        let config = self.cluster.config(3).replace("certs/n4", "certs/n3");
        self.cluster.write_config(3, config);
        self.start(3, ip, ip);
    }

    fn start_all(&mut self, listen: [&str; 3], hosts: [&str; 3]) {
        (0..3).for_each(|node| self.start(node, listen[node], hosts[node]));
    }

    fn stop(&mut self, node: usize) {
        self.cluster.nodes[node].stop_cleanly();
    }

    fn stop_all(&mut self) {
        (0..3).for_each(|node| self.stop(node));
    }

    fn set_seeds(&mut self, seeds: &str) {
        self.cluster.nodes.iter_mut().for_each(|node| node.set_env("QUORATE_SEEDS", seeds));
    }

    /// Runs a command as an administrator whose profile lists only `host`.
    fn run(&self, host: &str, command: &str) -> CommandOutput {
        let files = "certificate = 'certs/ops.crt'\nkey = 'certs/ops.key'\nca = 'certs/ca.crt'";
        let profile = format!("nodes = ['{host}:7400']\n{files}\n");
        self.cluster.write("ops.toml", profile);
        self.cluster.command("ops.toml").args(command.split(' ')).run()
    }

    fn create(&self, [a, b, c]: [&str; 3]) -> CommandOutput {
        self.run(a, &format!("cluster create --admin ops --partitions 4 n1={a}:7400 n2={b}:7400 n3={c}:7400"))
    }

    /// Plans a cluster change, and returns the command that commits it.
    fn plan(&self, host: &str, arguments: &str) -> String {
        let plan = self.run(host, &format!("cluster change {arguments}")).expect_code(0).text();
        let layout = plan.split_whitespace().last().expect("a plan ends with its layout ID");
        format!("cluster change {arguments} --commit {layout}")
    }

    /// Starts three nodes on `IPS` and creates a cluster of them.
    fn launch(&mut self, hosts: [&str; 3]) {
        self.start_all(IPS, hosts);
        self.create(hosts).expect_code(0);
        self.cluster.wait_ready(&[0, 1, 2]);
    }

    fn client(&self, host: &str) -> Client {
        let seed: HostPort = format!("{host}:7400").parse().expect("the host is valid");
        let mut options = ClientOptions::new([seed], self.cluster.credentials("ops"));
        (options.quorums.write, options.quorums.strictness) = (Some(3), Strictness::Strict);
        self.runtime.block_on(Client::connect(options)).expect("failed to connect to the cluster")
    }

    /// Waits until the three members are connected to each other, and all of them store a write of `client`.
    fn wait_writable(&self, client: &Client) {
        self.cluster.wait_connected(&[0, 1, 2]);
        let item = address("t", "k");
        wait_for("a write to all replicas", || {
            self.runtime.block_on(client.put(item.clone(), "v").send()).map_err(|error| error.to_string())
        });
    }

    fn wait_for_status(&self, host: &str, condition: impl Fn(&str) -> bool) {
        poll("the expected status", || self.run(host, "status").text()).until(|status| condition(status));
    }
}

/// Replaces a file in `/etc` that [`Network::isolate`] has mounted.
fn write_etc(file: &str, text: &str) {
    assert!(std::env::var_os(ISOLATED).is_some(), "only the test's own namespace may be changed");
    fs::write(Path::new("/etc").join(file), text).expect("failed to write the file");
}

/// Makes `NAMES` resolve to `ips`. Each name also has an IPv6 address, which sorts first and where nothing listens.
fn set_hosts([a, b, c]: [&str; 3]) {
    write_etc("hosts", &format!("::1 kv1 kv2 kv3\n{a} kv1\n{b} kv2\n{c} kv3\n127.0.1.4 kv4\n"));
}

#[test]
#[ignore = "system"]
fn all_nodes_return_with_new_addresses() {
    let Some(mut net) = Network::isolate() else { return };
    net.launch(IPS);
    net.stop_all();
    set_hosts(NEW_IPS);
    net.set_seeds("kv2:7400");
    net.start_all(NEW_IPS, NEW_IPS);
    net.wait_writable(&net.client(NEW_IPS[0]));

    // The new addresses were stored, so the seed is no longer needed.
    (0..3).for_each(|node| net.cluster.nodes[node].kill());
    net.set_seeds("");
    net.start_all(NEW_IPS, NEW_IPS);
    net.wait_writable(&net.client(NEW_IPS[2]));
}

#[test]
#[ignore = "system"]
fn administrator_connects_nodes_that_all_moved_without_seeds() {
    let Some(mut net) = Network::isolate() else { return };
    net.launch(IPS);
    net.stop_all();
    net.start_all(NEW_IPS, NEW_IPS);
    let commit = net.plan(NEW_IPS[0], "--address n2=127.0.2.2:7400 --address n3=127.0.2.3:7400");
    net.run(NEW_IPS[0], &commit).expect_code(0);
    net.wait_writable(&net.client(NEW_IPS[1]));
}

/// There are no seeds, and the only member that keeps its address is down during the swap.
#[test]
#[ignore = "system"]
fn two_nodes_swap_addresses() {
    let Some(mut net) = Network::isolate() else { return };
    net.launch(IPS);
    let client = net.client(IPS[0]);
    net.stop_all();
    net.start(0, IPS[1], IPS[1]);
    net.start(1, IPS[0], IPS[0]);
    net.cluster.wait_connected(&[0, 1]);
    net.start(2, IPS[2], IPS[2]);
    net.wait_writable(&client);
}

#[test]
#[ignore = "system"]
fn killed_nodes_return_one_by_one_on_new_addresses() {
    let Some(mut net) = Network::isolate() else { return };
    net.launch(IPS);
    for node in [2, 1] {
        net.cluster.nodes[node].kill();
        net.start(node, NEW_IPS[node], NEW_IPS[node]);
        net.wait_writable(&net.client(NEW_IPS[node]));
    }
    let status = net.run(IPS[0], "status").expect_code(0).text();
    assert!(!status.contains("peer_rejected"), "{status}");
}

/// The restored disk lists the node at its current address, so only its peers know that it has to announce it.
#[test]
#[ignore = "system"]
fn restored_node_takes_back_its_address_and_clients_follow() {
    let Some(mut net) = Network::isolate() else { return };
    net.launch(IPS);
    let client = net.client(IPS[0]);
    for (disk_change, ip) in [("cp -a n3 backup", NEW_IPS[2]), ("rm -r n3; mv backup n3", IPS[2])] {
        // The client connects only to the nodes that it needs, and an inspection needs all of them.
        drop(net.runtime.block_on(client.inspect(&address("t", "k"), None)));
        net.stop(2);
        shell(disk_change, &net.cluster.path("")).expect_code(0);
        net.start(2, ip, ip);
        net.wait_writable(&client);
        wait_for("the client learns the address", || {
            let roster = client.view().roster;
            roster.members().iter().any(|member| member.address.host() == ip).then_some(()).ok_or(format!("{roster:?}"))
        });
    }
}

#[test]
#[ignore = "system"]
fn name_resolves_only_later() {
    let Some(mut net) = Network::isolate() else { return };
    net.start_all(IPS, NAMES);
    net.create(NAMES).expect_code(1).expect_stderr(&["cannot resolve kv2", "nothing was changed"]);
    set_hosts(IPS);
    net.create(NAMES).expect_code(0);
    net.cluster.wait_ready(&[0, 1, 2]);

    net.stop_all();
    write_etc("hosts", "");
    net.set_seeds("kv4:7400");
    net.start_all(IPS, NAMES);
    net.wait_for_status(IPS[0], |status| {
        status.contains(": cannot resolve kv2") && status.contains("n1 cannot resolve kv4")
    });
    net.cluster.wait_for_status(0, "the lookup error in the HTTP status", |status| {
        status["node"]["resolve_errors"].to_string().contains("cannot resolve kv4")
    });
    set_hosts(IPS);
    net.wait_writable(&net.client("kv1"));
    net.wait_for_status("kv1", |status| status.contains("3 of 3 nodes") && !status.contains("cannot"));
}

#[test]
#[ignore = "system"]
fn client_resolves_again() {
    let Some(mut net) = Network::isolate() else { return };
    set_hosts(IPS);
    net.launch(NAMES);
    let client = net.client("kv1");
    net.wait_writable(&client);
    net.stop_all();
    set_hosts(NEW_IPS);
    net.start_all(NAMES, NAMES);
    net.wait_writable(&client);
}

#[test]
#[ignore = "system"]
fn members_reach_a_node_whose_name_still_has_its_old_ip_address() {
    let Some(mut net) = Network::isolate() else { return };
    set_hosts(IPS);
    net.launch(NAMES);
    net.stop(2);
    net.start(2, NEW_IPS[2], NAMES[2]);
    net.wait_writable(&net.client("kv1"));
}

#[test]
#[ignore = "system"]
fn hanging_resolver_stalls_neither_requests_nor_shutdown() {
    let Some(mut net) = Network::isolate() else { return };
    // A lookup takes 150 s, which exceeds the deadline of every step below.
    write_etc("resolv.conf", "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n");
    let name_server = UdpSocket::bind("127.0.0.1:53").unwrap();
    name_server.set_read_timeout(Some(DEADLINE)).unwrap();
    net.cluster.nodes[0].set_env("QUORATE_SEEDS", "slow:7400");
    net.launch(IPS);
    name_server.recv(&mut [0; 512]).expect("n1 should look up its seed");
    net.wait_writable(&net.client(IPS[0]));
    let status = net.run("slow", "status --timeout 100ms").expect_code(1);
    assert!(status.text().contains("cannot resolve slow: no answer within 100 ms"), "{status}");
    net.stop(0);
}

#[test]
#[ignore = "system"]
fn create_and_change_require_that_running_nodes_reach_each_other() {
    let Some(mut net) = Network::isolate() else { return };
    let rule = |rule: &str| drop(shell(&format!("ip rule {rule}"), Path::new("/")).expect_code(0));
    // Let other rules precede the delivery to local addresses.
    rule("add pref 10 lookup local");
    rule("del pref 0");
    net.start_all(IPS, IPS);
    set_hosts(IPS);
    rule("add pref 1 to 127.0.1.3 dport 7401 prohibit");
    net.create(["kv1", IPS[1], IPS[2]]).expect_code(1).expect_stderr(&[
        "n1: the node is listed at kv1:7400, but advertises 127.0.1.1:7400",
        "n2 cannot reach n3 (127.0.1.3:7400): shard port 7401",
    ]);
    rule("del pref 1");
    assert_eq!(net.create(IPS).expect_code(0).text().matches(": joined").count(), 3);
    net.cluster.wait_ready(&[0, 1, 2]);

    // n3 is down, which must not prevent the change.
    net.stop(2);
    net.start(3, "kv4", "kv4");
    let commit = net.plan(IPS[0], "--timeout 2s --add n4=kv4:7400");
    rule("add pref 1 from 127.0.1.2 to 127.0.1.4 prohibit");
    net.run(IPS[0], &commit).expect_code(1).expect_stderr(&["n2 cannot reach n4 (kv4:7400)", "nothing was changed"]);
    rule("del pref 1");
    net.run(IPS[0], &commit).expect_code(0);
    net.cluster.wait_connected(&[0, 1, 3]);
}

#[test]
#[ignore = "system"]
fn node_waits_for_its_listen_name() {
    let Some(mut net) = Network::isolate() else { return };
    let node = &mut net.cluster.nodes[0];
    node.set_env("QUORATE_LISTEN", "kv1:7400");
    node.start();
    node.wait_for_log("cannot resolve kv1");
    set_hosts(IPS);
    node.wait_for_log(" listening on 127.0.1.1:7400");
}

/// Regression test: the process kept its shard connections, and voted as n3 in addition to its successor.
#[test]
#[ignore = "system"]
fn paused_process_forms_no_quorum_after_it_was_replaced() {
    let Some(mut net) = Network::isolate() else { return };
    net.set_seeds("127.0.1.1:7400,127.0.1.2:7400");
    net.launch(IPS);
    net.run(IPS[0], "access grant app write table:*").expect_code(0);
    let token = net.run(IPS[0], "access token add app").expect_code(0).text();
    let http = net.cluster.http(2).with_token(Some(token.trim()));
    http.put("/v1/kv/t.cas/k", None, b"v").expect(200);
    net.cluster.nodes[2].signal(Signal::STOP);
    net.start_second_n3(NEW_IPS[2]);
    wait_for_readyz(&net.cluster.http(3), "ready\n");
    net.cluster.nodes[2].signal(Signal::CONT);
    for item in ["/v1/kv/t.cas/k?timeout_ms=500", "/v1/kv/t/k?quorum=strict&timeout_ms=500"] {
        let response = http.put(item, None, b"stale");
        assert!(response.status >= 500, "{response}");
    }
}

/// Regression test: the clone was only logged, and took the place of n3 with an empty disk when n3 restarted.
#[test]
#[ignore = "system"]
fn clone_is_reported_and_kept_out_while_the_member_restarts() {
    let Some(mut net) = Network::isolate() else { return };
    net.set_seeds("127.0.1.1:7400,127.0.1.2:7400");
    net.launch(IPS);
    net.start_second_n3(NEW_IPS[2]);
    let finding = "critical (peer_rejected): a second process has the certificate of n3, at 127.0.2.3:7400 (rejected \
                   by n1, n2); the one last accepted is at 127.0.1.3:7400";
    net.wait_for_status(IPS[0], |status| status.contains(finding));
    net.stop(3);
    net.stop(2);
    net.start(3, NEW_IPS[2], NEW_IPS[2]);
    wait_for_readyz(&net.cluster.http(3), "stop both");
    net.start(2, IPS[2], IPS[2]);
    net.wait_writable(&net.client(IPS[2]));
    net.wait_for_status(IPS[0], |status| status.contains(finding));
}

/// Regression test: members accepted requests from one process of n3, and sent theirs to another.
#[test]
#[ignore = "system"]
fn members_do_not_dial_a_copy_of_a_connected_process() {
    let Some(mut net) = Network::isolate() else { return };
    net.launch(IPS);
    net.stop(2);
    shell("cp -a n3 n4", &net.cluster.path("")).expect_code(0);
    net.start(2, "127.0.3.3", NEW_IPS[2]);
    net.cluster.nodes[0].wait_for_log("member has a new address");
    net.start_second_n3(NEW_IPS[2]);
    net.wait_for_status(IPS[0], |status| status.contains("n1 cannot reach n3 (127.0.2.3:7400): another process"));
}

/// Regression test: the two clusters merged their items, layouts and access policies.
#[test]
#[ignore = "system"]
fn disk_of_an_earlier_cluster_with_the_same_certificates_is_rejected() {
    let Some(mut net) = Network::isolate() else { return };
    net.launch(IPS);
    net.stop_all();
    shell("mv n3 earlier; rm -r n1 n2", &net.cluster.path("")).expect_code(0);
    net.launch(IPS);
    net.stop(2);
    shell("rm -r n3; mv earlier n3", &net.cluster.path("")).expect_code(0);
    net.start(2, IPS[2], IPS[2]);
    net.wait_for_status(IPS[0], |status| status.contains("belongs to another cluster"));
    wait_for_readyz(&net.cluster.http(2), "too few reachable members");
    net.cluster.wait_ready(&[0, 1]);
}

/// Regression test: the node served every request that its peers did, but was not ready until n4 returned.
#[test]
#[ignore = "system"]
fn refilled_node_is_ready_while_an_owner_of_some_partitions_is_down() {
    let Some(mut net) = Network::isolate() else { return };
    net.set_seeds("127.0.1.2:7400");
    net.start_all(IPS, IPS);
    net.start(3, "127.0.1.4", "127.0.1.4");
    let members = [1, 2, 3, 4].map(|n| format!("n{n}=127.0.1.{n}:7400")).join(" ");
    net.run(IPS[0], &format!("cluster create --admin ops --partitions 4 {members}")).expect_code(0);
    net.cluster.wait_all_ready();
    net.stop(3);
    net.stop(0);
    fs::remove_dir_all(net.cluster.path("n1")).unwrap();
    net.start(0, NEW_IPS[0], NEW_IPS[0]);
    wait_for_readyz(&net.cluster.http(0), "ready\n").expect(200);
    assert_eq!(net.cluster.status(0)["node"]["unverified"], true);
}
