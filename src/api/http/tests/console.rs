//! Tests of the load that the web console causes.

use std::sync::atomic::Ordering;
use std::time::Instant;

use super::TestServer;
use super::client::get;

#[test]
fn page_loads_share_one_poll_of_the_members() {
    let (server, started) = (TestServer::open(), Instant::now());
    for target in ["/console", "/console/node?name=n2"].repeat(20) {
        get(target).send_to(server.address).assert_status(200);
    }
    // The first query to each of the three members fails, which ends its poll.
    let polls = server.monitor.member_queries.load(Ordering::Relaxed) / 3;
    assert!((1..=1 + started.elapsed().as_secs()).contains(&polls), "{polls}");
}
