//! Whose files are believed, who may read ours, and what a terminal is shown: what else is on the machine is not
//! trusted.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, decode_control};

use crate::support::cluster::{Cluster, Shape, change_mode, runtime, text_of};
use crate::support::command::Invocation;
use crate::support::http::item;
use crate::support::process::Signal;
use crate::support::pty::{Act, Size, on_terminal};
use crate::support::raw_frames::{Wire, frame};
use crate::until;

fn mode_of(path: &Path) -> u32 {
    fs::metadata(path).expect("a file that is there").permissions().mode() & 0o777
}

#[test]
fn profile_that_somebody_else_could_have_written_sends_no_data_anywhere() {
    let cluster = Cluster::start(Shape::SMALL);
    let here = cluster.path("somewhere");
    let profile = here.join(".quorate/client.toml");
    fs::create_dir_all(here.join(".quorate")).expect("a directory of our own");
    let text = fs::read_to_string(cluster.path("client.toml")).expect("the cluster's profile");
    fs::write(&profile, text.replace("certs/", &text_of(&cluster.path("certs/")))).expect("a profile");
    let put = || Invocation::new().inside(&here).args(["put", "key", "secret"]);
    change_mode(&here.join(".quorate"), 0o755);
    change_mode(&profile, 0o666);
    put().run().expect_code(1).complains(&["client.toml", "0666", "chmod go-w", "--profile"]);
    put().args(["--profile", ".quorate/client.toml"]).run().expect_code(0);
    change_mode(&profile, 0o644);
    put().run().expect_code(0);
}

#[test]
fn data_of_a_node_can_be_read_by_its_user_only() {
    let mut cluster = Cluster::prepare(Shape::SMALL);
    // As `mkdir` leaves it.
    fs::create_dir(cluster.path("n1")).expect("a directory of our own");
    change_mode(&cluster.path("n1"), 0o755);
    cluster.start_node(0);
    assert_eq!(mode_of(&cluster.path("n1")), 0o700);
    for entry in fs::read_dir(cluster.path("n1/rocksdb")).expect("the node's data") {
        let path = entry.expect("a file").path();
        assert_eq!(mode_of(&path) & 0o077, 0, "{}", path.display());
    }
    // One with other things in it is not ours to change.
    fs::create_dir(cluster.path("n2")).expect("a directory of our own");
    change_mode(&cluster.path("n2"), 0o755);
    fs::write(cluster.path("n2/letter"), b"dear").expect("a file of our own");
    let refused = Invocation::new().inside(&cluster.path("")).args(["server", "--config", "n2.toml"]).run();
    refused.expect_code(1).complains(&["n2", "0755", "chmod 700"]);
    assert_eq!(mode_of(&cluster.path("n2")), 0o755);
}

#[test]
fn value_gives_no_orders_to_the_terminal_that_shows_it_and_is_whole_in_a_file() {
    let cluster = Cluster::start(Shape::SMALL);
    let value = b"\x1b]0;owned\x07plain\x1b[2J";
    cluster.door(0).put(&item("default", "key"), None, value).expect(200);
    let profile = text_of(&cluster.path("client.toml"));
    let arguments = ["--profile", &profile, "get", "key"];
    let seen = on_terminal(Size { columns: 120, rows: 30 }, &cluster.path(""), &arguments, &[], Act::Wait);
    assert_eq!(seen.code, Some(0), "{}", seen.output);
    assert!(!seen.output.contains("\x1b]0;") && !seen.output.contains("\x1b[2J"), "{:?}", seen.output);
    assert!(seen.output.contains(r"\x1b]0;owned\x07plain\x1b[2J"), "{:?}", seen.output);
    assert!(seen.output.contains("> FILE"), "{:?}", seen.output);
    assert_eq!(Invocation::new().args(arguments).run().expect_code(0).stdout, value);
}

#[test]
fn node_with_a_damaged_database_says_how_it_is_restored_and_that_is_true() {
    let mut cluster = Cluster::start(Shape::SMALL);
    for key in 0..50 {
        cluster.door(1).put(&format!("{}?w=3", item("kept", &key.to_string())), None, b"value").expect(200);
    }
    cluster.nodes[0].signal(Signal::TERM);
    assert_eq!(cluster.nodes[0].ended().code(), Some(0));
    let current = cluster.path("n1/rocksdb/CURRENT");
    let whole = fs::read(&current).expect("RocksDB has a file CURRENT");
    let start = || Invocation::new().inside(&cluster.path("")).args(["server", "--config", "n1.toml"]).run();
    let advice = ["n1/rocksdb", "damaged", "move", "away", "quorate cluster create", "the other nodes have"];
    fs::write(&current, b"MANIFEST-999999\n").expect("a file of our own");
    start().expect_code(1).complains(&advice);
    // Without that file RocksDB would take the directory for a new one, and remove what is there.
    fs::remove_file(&current).expect("a file of our own");
    start().expect_code(1).complains(&advice);
    fs::write(&current, &whole).expect("a file of our own");

    // As it says.
    fs::rename(cluster.path("n1"), cluster.path("n1.damaged")).expect("a directory of our own");
    cluster.start_node(0);
    cluster.create().expect_code(0);
    cluster.all_connected();
    cluster.nodes[1].kill();
    until("all is there without the node that took it", || {
        for key in 0..50 {
            let answer = cluster.door(0).try_ask("GET", &item("kept", &key.to_string()), &[], &[])?;
            if answer.status != 200 || answer.body != b"value" {
                return Err(answer.to_string());
            }
        }
        Ok(())
    });
}

/// The control thread that answers them is the one that tells the other members that this node lives.
#[test]
fn client_that_asks_how_a_node_is_without_end_is_told_to_ask_slower_and_others_are_answered() {
    const QUESTIONS: u64 = 5_000;
    let cluster = Cluster::start(Shape::SMALL);
    let (runtime, app, at) = (runtime(), cluster.credentials("app"), cluster.ports.control(0));
    // What it may not ask at all costs as much to refuse.
    let eager = [Kind::Status, Kind::Read].map(|kind| {
        let mut eager = runtime.block_on(Wire::greet(&app, at)).expect("a client");
        let flood: Vec<u8> = (0..QUESTIONS).flat_map(|n| frame(kind, n, Vec::new()).to_bytes()).collect();
        runtime.spawn(async move {
            eager.send_raw(&flood).await;
            eager
        })
    });
    let mut modest = runtime.block_on(Wire::greet(&app, at)).expect("a client");
    for number in 0..20 {
        let answer = runtime.block_on(async {
            modest.send(&frame(Kind::Status, number, Vec::new())).await;
            modest.next().await
        });
        assert_eq!(answer.expect("an answer").kind(), Some(Kind::StatusReply));
    }
    let told = |answer: &Frame| -> Option<Failure> {
        (answer.kind() == Some(Kind::Error)).then(|| decode_control(&answer.body, "error").expect("our own failure"))
    };
    for flooding in eager {
        let mut eager = runtime.block_on(flooding).expect("a flood");
        let refusal = until("the one that asks without end is told to ask slower", || {
            let answer = runtime.block_on(eager.next())?;
            let failure = told(&answer).filter(|failure| failure.code == FailureCode::Overloaded);
            failure.ok_or_else(|| format!("{:?}", answer.header))
        });
        assert!(refusal.retry_after_ms > 0, "{refusal}");
    }
    cluster.all_connected();
}

/// A key that leaked with a disk lets its finder forge contexts, and with them drop what others wrote.
#[test]
fn token_keys_are_replaced_on_all_members_and_no_client_is_refused_for_a_context_of_before() {
    let mut cluster = Cluster::start(Shape::SMALL);
    let target = item("t", "key");
    let first = cluster.door(0).put(&target, None, b"1").expect(200).context();
    let others = ["a", "b", "c"].map(|key| item("t", key));
    let before = others.each_ref().map(|other| cluster.door(0).put(other, None, b"1").expect(200).context());
    let rotate = |cluster: &Cluster| {
        let at = cluster.ports.control(1).to_string();
        let admin = ["--admin-dir", "certs", "--admin", "ops", "--timeout", "2s"];
        Invocation::new().inside(&cluster.path("")).args(["cluster", "rotate-tokens", &at]).args(admin).run()
    };
    let rotated = rotate(&cluster).expect_code(0).text();
    assert_eq!(rotated.matches("with key 2").count(), 3, "{rotated}");
    // What was read before is good at every member, and what each of them makes now at the others.
    for ((door, other), context) in cluster.doors().iter().zip(&others).zip(&before) {
        assert_eq!(door.put(other, Some(context), b"2").expect(200).json()["versions"], 1);
    }
    let mut context = first.clone();
    for (number, door) in cluster.doors().iter().cycle().take(6).enumerate() {
        context = door.put(&target, Some(&context), number.to_string().as_bytes()).expect(200).context();
    }
    assert_eq!(cluster.door(0).get(&target).expect(200).header("quorate-versions"), Some("1"));
    // With a member away nothing is changed.
    cluster.nodes[2].kill();
    rotate(&cluster).expect_code(1).complains(&["nothing was changed", "n3"]);
    cluster.start_node(2);
    cluster.all_connected();
    // The keys outlive a restart, and the second rotation ends the first key.
    cluster.door(2).put(&target, Some(&context), b"restarted").expect(200);
    assert_eq!(rotate(&cluster).expect_code(0).text().matches("with key 3").count(), 3);
    for door in cluster.doors() {
        door.put(&target, Some(&first), b"forged").refuses(400, "bad_input", &["key 1", "read the item again"]);
    }
    // A client may not.
    let ran = Invocation::new().inside(&cluster.path("")).args(["cluster", "rotate-tokens"]);
    let ran = ran.arg(cluster.ports.control(0).to_string()).args(["--admin-dir", "certs", "--admin", "app"]).run();
    ran.expect_code(1).complains(&["may not send frames of kind State"]);
}
