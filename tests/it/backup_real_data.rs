//! The loss of a site, with Debian's package index and files of this repository as data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Client, ClientOptions, ColumnFamily};

use crate::rebalance::{change, progress};
use crate::support::backup::{Site, assert_same, files_below};
use crate::support::{address, runtime, shell};
use crate::{DEADLINE, poll_slowly, wait_for};

/// The number of packages to store, evenly spread over the index. Each becomes five items.
const PACKAGES: usize = 2_000;
/// The size of the object that holds the start of the index. It exceeds the size of a file in a backup.
const INDEX_BYTES: usize = 20 << 20;

/// Stores a package as a record, as a row, and in the set of its section.
async fn store_package(client: &Client, stanza: &str) -> anyhow::Result<()> {
    let lines = stanza.lines().filter(|line| !line.starts_with(' '));
    let fields: BTreeMap<_, _> = lines.filter_map(|line| line.split_once(": ")).collect();
    let field = |name| fields.get(name).copied().unwrap_or("none").to_owned();
    let key = format!("{}:{}", field("Package"), field("Architecture"));
    let record = client.record(address("records", &key));
    fields.keys().fold(record, |record, name| record.set(*name, field(name))).send().await?;
    let (row, family) = (client.row("rows".into(), key.clone().into())?, ColumnFamily::new("about", 1)?);
    for column in ["Version", "Depends", "Description"] {
        row.put(&family, column, field(column)).send().await?;
    }
    client.values("sections".into(), field("Section").into())?.add(key).send().await?;
    Ok(())
}

fn load(site: &Site) {
    let (root, runtime) = (Path::new(env!("CARGO_MANIFEST_DIR")), runtime());
    let index = shell("apt-cache dumpavail", root).expect_code(0).text();
    assert!(index.len() >= INDEX_BYTES, "the package index has only {} bytes; run `apt-get update`", index.len());
    // The load saturates the nodes, so a request can exceed the default timeout on a slow machine.
    let mut options = ClientOptions::new(site.cluster.addresses(), site.cluster.credentials("app"));
    options.timeouts.request = DEADLINE / 2;
    let client = runtime.block_on(Client::connect(options)).expect("failed to connect to the cluster");
    let stanzas: Vec<_> = index.split_terminator("\n\n").collect();
    let sample = stream::iter(stanzas.iter().step_by(stanzas.len() / PACKAGES).take(PACKAGES));
    let stored = sample.map(Ok).try_for_each_concurrent(64, |stanza| store_package(&client, stanza));
    runtime.block_on(stored).expect("failed to store a package");

    site.put_object("files/index", &index.as_bytes()[..INDEX_BYTES]);
    for directory in ["grafana", "src/tools/cli", "src/docs", "src/core/shard"] {
        for file in files_below(&root.join(directory)) {
            let content = fs::read(root.join(directory).join(&file)).expect("failed to read the file");
            site.s3.request("PUT", &format!("/files/{directory}/{file}"), None, &content).expect(200);
        }
    }
}

/// Writes the keys 0, 1 and so on to the table `live`. `acked` is the number of acknowledged writes.
async fn write_forever(client: Client, acked: Arc<AtomicU64>) {
    loop {
        let key = acked.load(Ordering::SeqCst).to_string();
        client.put(address("live", &key), key).strict().timeout(DEADLINE / 2).send().await.expect("a write failed");
        acked.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "long"]
fn backup_during_a_crash_and_a_rebalance_restores_into_three_nodes() {
    let (mut source, store, runtime) = (Site::start(5, 32), Site::small(), runtime());
    let repository = store.host_repository("site");
    load(&source);
    let expected = source.contents();
    assert!(expected.len() > 5 * PACKAGES);

    let acked = Arc::new(AtomicU64::new(0));
    let writer = runtime.spawn(write_forever(source.cluster.client(&runtime), acked.clone()));
    // Waits until there are enough new writes for all partitions.
    let next_writes = || {
        let first = acked.load(Ordering::SeqCst) + 1;
        wait_for("more writes are acknowledged", || {
            assert!(!writer.is_finished());
            if acked.load(Ordering::SeqCst) > first + 200 { Ok(()) } else { Err(format!("{acked:?}")) }
        });
    };
    next_writes();
    let acked_at_start = acked.load(Ordering::SeqCst);
    let mut backup = repository.proxied(source.backup(&repository, "create"));
    let mut advance = |partitions| assert!(backup.run_until(partitions, |request| request.uploads(".partition")));
    advance(1);
    source.cluster.nodes[4].kill();
    advance(4);
    change(&source.cluster, &["--remove", "n5", "--dead", "--weight", "n1=2"]);
    advance(8);
    poll_slowly("all copies have moved", || progress(&source.cluster)).until(|now| now["moved"] == now["copies"]);
    next_writes();
    backup.expect_code(0);
    writer.abort();
    drop(source);

    repository.run("verify --read-data");
    let target = Site::start(3, 8);
    target.restore(&repository, "latest");
    let (live, found): (Vec<_>, Vec<_>) =
        target.contents().into_iter().partition(|line| line.contains(r#""table":"live""#));
    assert_same(&found, &expected);
    let mut keys = BTreeSet::<u64>::new();
    for line in live {
        let item: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert!(item["key"] == item["value"] && keys.insert(item["key"].as_str().unwrap().parse().unwrap()), "{item}");
    }
    assert_eq!((0..acked_at_start).find(|key| !keys.contains(key)), None, "an acknowledged write is missing");
    assert_eq!(keys.last(), Some(&(keys.len() as u64 - 1)), "the writes are no prefix");
}
