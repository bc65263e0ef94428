//! Tests of the load that the web console causes, and of the access that it shows.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use quorate_frontend::{NodeItemStore, RetryPolicy, ShardClient};
use quorate_model::item_store::{Attempt, ItemStore as _};
use quorate_model::objects::{BucketAcl, BucketName, ObjectCondition, ObjectName, ObjectPath, ObjectStore};
use quorate_model::registers::RegisterStore as _;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::TableOwner;
use quorate_protocol::wire::UpdateRequest;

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

#[test]
fn versions_of_one_object_are_paged_without_those_of_longer_names() {
    let server = TestServer::open();
    let shards = ShardClient::new(Arc::new(server.backend.clone()), RetryPolicy::FailFast, TableOwner::ObjectStore);
    let objects = ObjectStore::new(NodeItemStore::for_node(shards));
    let bucket = BucketName::new("photos").unwrap();
    server.runtime.block_on(async {
        objects.create_bucket(&bucket).await.unwrap();
        objects.enable_versioning(&bucket).await.unwrap();
        for name in ["cat", "cats"].repeat(60) {
            objects
                .delete(ObjectPath::new(&bucket, &ObjectName::new(name).unwrap()), &ObjectCondition::None)
                .await
                .unwrap();
        }
    });
    let load = |target: &str| get(target).send_to(server.address).assert_status(200).text();
    assert!(load("/console/bucket?bucket=photos").contains(">enabled<"));
    let first = load("/console/versions?bucket=photos&name=cat");
    let next = first.split('"').find(|text| text.contains("after=cat")).unwrap().replace("&#38;", "&");
    let second = load(&next);
    assert_eq!([&first, &second].map(|page| page.matches(">delete marker<").count()), [50, 10]);
    assert_eq!([&first, &second].map(|page| page.matches(">current<").count()), [1, 0]);
    assert!(!second.contains("after=cat"), "{second}");
}

#[test]
fn buckets_show_their_access_and_only_listed_configurations_are_read() {
    let server = TestServer::open();
    let shards = ShardClient::new(Arc::new(server.backend.clone()), RetryPolicy::FailFast, TableOwner::ObjectStore);
    let items = NodeItemStore::for_node(shards);
    let objects = ObjectStore::new(items.clone());
    let bucket = |number: usize| BucketName::new(&format!("photos-{number:03}")).unwrap();
    let publish = |number| {
        let published =
            async { objects.configure_bucket(&bucket(number), |config| config.acl = BucketAcl::PublicRead).await };
        server.runtime.block_on(published).unwrap();
    };
    let load = |target: &str| {
        let before = server.backend.submitted();
        (get(target).send_to(server.address).assert_status(200).text(), server.backend.submitted() - before)
    };
    (0..60).for_each(|number| server.runtime.block_on(objects.create_bucket(&bucket(number))).unwrap());
    let (_, unconfigured) = load("/console/buckets");
    publish(0);
    let (_, on_this_page) = load("/console/buckets");
    (50..60).for_each(publish);
    let (_, on_next_page) = load("/console/buckets");
    // The fake node's ranges take one get per item.
    assert_eq!([on_this_page - unconfigured, on_next_page - on_this_page], [3, 10]);

    let corrupt =
        UpdateRequest::new(bucket(1).config_address(), items.new_write_id(), Condition::None, Change::put("?"));
    server.runtime.block_on(items.send_update(&corrupt, Attempt::First)).unwrap();
    let (list, _) = load("/console/buckets");
    for (number, access) in [">public listing<", ">unknown<", ">private<"].into_iter().enumerate() {
        let name = bucket(number);
        let row = list.split("<tr>").find(|row| row.contains(name.as_str())).unwrap();
        assert!(row.contains(access) && load(&format!("/console/bucket?bucket={name}")).0.contains(access), "{row}");
    }
    assert_eq!(load("/console/buckets?skip=50").0.matches(">public listing<").count(), 10);
}
