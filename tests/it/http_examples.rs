//! The JavaScript and Go examples, against a cluster whose first node applies requests but loses every reply.

use std::io::{self, Read as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use crate::support::{ClusterOptions, TOKEN, TestCluster, shell};

/// Starts a proxy that closes each connection when `node` replies. Returns its address and the lost status lines.
fn lose_replies(node: SocketAddr) -> (SocketAddr, Receiver<[u8; 12]>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("a bound socket");
    let (sender, lost) = mpsc::channel();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(node).expect("the node is running");
            thread::scope(|scope| {
                scope.spawn(|| io::copy(&mut &client, &mut &server).and_then(|_| server.shutdown(Shutdown::Both)));
                let mut status = [0; 12];
                if (&server).read_exact(&mut status).is_ok() {
                    sender.send(status).expect("the test is running");
                    client.shutdown(Shutdown::Both).expect("the client is waiting");
                }
            });
        }
    });
    (address, lost)
}

fn assert_example_merges_two_siblings(command: &str) {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let (proxy, lost) = lose_replies(cluster.http(0).address);
    let line = format!("QUORATE_TOKEN={TOKEN} {command} http://{proxy} http://{}", cluster.http(1).address);
    let output = shell(&line, Path::new(env!("CARGO_MANIFEST_DIR"))).expect_code(0).text();
    assert_eq!(output, "after two concurrent writes: bread,eggs | bread,milk\nafter the merge: bread,eggs,milk\n");
    let succeeded = lost.try_iter().filter(|status| status == b"HTTP/1.1 200").count();
    assert!(succeeded >= 5, "expected to lose the replies to three writes and two reads, but lost {succeeded}");
}

#[test]
#[ignore = "system"]
fn javascript_example_merges_siblings_despite_lost_replies() {
    assert_example_merges_two_siblings("node src/api/http/examples/shopping_cart.mjs");
}

#[test]
#[ignore = "soak"]
fn go_example_merges_siblings_despite_lost_replies() {
    assert_example_merges_two_siblings("go run src/api/http/examples/shopping_cart.go");
}
