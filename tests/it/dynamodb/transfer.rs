//! `quorate dynamodb import` and `export`, and the guide that describes them.

use std::fs;
use std::time::Duration;

use quorate_bench::cluster::PortBlock;
use serde_json::{Value as Json, json};

use super::clients::run_in_new_cluster;
use crate::access::ONE_NODE;
use crate::dev_command::DevProcess;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::{CliCommand, ClusterOptions, PROGRAM, Signal, TestCluster, shell_with_timeout};
use crate::wait_for;

/// Returns `quorate dynamodb ARGUMENTS`, with the key and the endpoints of `clients`.
fn command(cluster: &TestCluster, clients: &[DynamoDbClient], arguments: &str) -> CliCommand {
    let urls: Vec<_> = clients.iter().map(|client| format!("http://{}", client.http.address)).collect();
    let command = cluster.without_profile().arg("dynamodb").args(arguments.split(' '));
    let command = command.env("AWS_ACCESS_KEY_ID", &clients[0].key_id).env("AWS_SECRET_ACCESS_KEY", &clients[0].secret);
    command.env("AWS_ENDPOINT_URL_DYNAMODB", urls.join(","))
}

fn scan(client: &DynamoDbClient, table: &str) -> Vec<Json> {
    let mut page = client.call("Scan", json!({ "TableName": table })).expect("failed to scan");
    let mut items: Vec<Json> = serde_json::from_value(page["Items"].take()).expect("expected a list");
    items.sort_by_key(Json::to_string);
    items
}

#[test]
fn every_attribute_type_survives_and_only_replace_overwrites_an_item() {
    let (cluster, clients) = TestCluster::start_with_dynamodb(ONE_NODE);
    let client = &clients[0];
    let run = |arguments| command(&cluster, &clients, arguments).run();
    let put = |table, item: &Json| client.call("PutItem", json!({ "TableName": table, "Item": item })).unwrap();
    let item = json!({
        "id": { "S": "line\nbreak \"\u{0}\u{1f980}" },
        "number": { "N": "-1234567890123456789.0123456789012345678" },
        "binary": { "B": "AP8K" },
        "list": { "L": [{ "BOOL": false }, { "NULL": true }, { "S": "" }, { "B": "" }, { "L": [] }, { "M": {} }] },
        "map": { "M": { "ss": { "SS": ["", "a"] }, "ns": { "NS": ["0.1", "2"] }, "bs": { "BS": ["AA==", "/w=="] } } },
    });
    client.create_table("source");
    client.create_table("target");
    put("source", &item);
    run("export source out").expect_code(0);
    // The second import finds the item of the first.
    for _ in 0..2 {
        run("import target out").expect_code(0).expect_stdout(&["1 equal, 0 different"]);
        assert_eq!(scan(client, "target"), std::slice::from_ref(&item));
    }
    let changed = json!({ "id": item["id"] });
    put("target", &changed);
    run("import target out").expect_code(6).expect_stderr(&[".json.gz, line 1: the table has a different item"]);
    assert_eq!(scan(client, "target"), [changed]);
    run("import target out --existing replace").expect_code(0);
    assert_eq!(scan(client, "target"), [item]);
}

/// A rate quota slows the commands down, so that they can be interrupted.
#[test]
#[ignore = "system"]
fn killed_transfers_resume_despite_throttling_and_a_dead_node() {
    let (mut cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    let slow = cluster.dynamodb_clients("slow", "write dynamodb:*");
    cluster.as_admin("quota set principal:slow 20").expect_code(0);
    clients[0].create_table("source");
    clients[0].create_table("target");
    let fill = |item: fn(u32) -> Json| {
        for batch in 0..80 {
            let puts: Vec<_> =
                (0..25).map(|offset| json!({ "PutRequest": { "Item": item(batch * 25 + offset) } })).collect();
            clients[0].call("BatchWriteItem", json!({ "RequestItems": { "source": puts } })).unwrap();
        }
    };
    fill(super::item);
    let start_until_progress = |arguments, file, pointer| {
        let process = command(&cluster, &slow, arguments).spawn();
        wait_for("the command saves some progress", || {
            let saved = serde_json::from_slice::<Json>(&fs::read(cluster.path(file)).unwrap_or_default());
            saved
                .ok()
                .and_then(|progress| progress.pointer(pointer)?.as_u64())
                .filter(|count| *count > 0)
                .ok_or_else(|| process.log())
        });
        process
    };
    let kill_after_progress = |arguments, file, pointer| start_until_progress(arguments, file, pointer).kill();
    kill_after_progress("export source out", "out/AWSDynamoDB/source.quorate-progress", "/files/0/itemCount");
    command(&cluster, &clients, "import target out").run().expect_code(1).expect_stderr(&["not a finished export"]);
    let resumed = command(&cluster, &clients, "export source out").run().expect_code(0);
    assert!(resumed.expect_stderr(&["resuming export"]).text().contains("exported 2000 items"));

    // All items change between the two runs, so some are exported in their old state.
    kill_after_progress("export source changed", "changed/AWSDynamoDB/source.quorate-progress", "/files/0/itemCount");
    let exported = scan(&clients[0], "source");
    fill(|id| json!({ "id": { "S": id.to_string() } }));
    command(&cluster, &clients, "export source changed").run().expect_code(6).expect_stderr(&["not a snapshot"]);

    // A second command takes over from one that is only paused.
    let mut paused =
        start_until_progress("export source both", "both/AWSDynamoDB/source.quorate-progress", "/files/0/itemCount");
    paused.signal(Signal::STOP);
    command(&cluster, &clients, "export source both").run().expect_code(0);
    paused.signal(Signal::CONT);
    assert!(paused.wait().code() == Some(1) && paused.log().contains("has taken it over"), "{}", paused.log());
    command(&cluster, &clients, "import source both").run().expect_code(0);

    kill_after_progress("import target out", "target.quorate-progress", "/written");
    let mut import = command(&cluster, &slow, "import target out").spawn();
    import.wait_for_log("resuming after");
    cluster.nodes[0].kill();
    assert_eq!(import.wait().code(), Some(0), "{}", import.log());
    assert_eq!(scan(&clients[1], "target"), exported);
}

#[test]
#[ignore = "system"]
fn invalid_exports_are_named_with_file_and_line() {
    run_in_new_cluster(&format!("PATH=$(dirname '{PROGRAM}'):$PATH python-aws \"$TESTS/clients/transfer.py\""));
}

#[test]
#[ignore = "soak-dynamodb"]
fn commands_of_the_migration_guide_work() {
    let mut old = DevProcess::new(&["--nodes", "1"]);
    old.start();
    let ports = PortBlock::reserve().unwrap();
    let line = format!(
        "unset $(env | grep -o '^AWS_[A-Z0-9_]*'); . .quorate/aws.env; \
         PATH=$(dirname '{PROGRAM}'):$PATH python-aws '{}/tests/it/dynamodb/clients/transfer.py' {}",
        env!("CARGO_MANIFEST_DIR"),
        ports.first()
    );
    eprintln!("{}", shell_with_timeout(&line, old.dir.path(), Duration::from_secs(400)).expect_code(0).text());
}
