//! Tests of argument parsing, and of commands against a cluster of fake nodes.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_client::test_util::{Behavior, FakeCluster, wait_until};
use quorate_pki::Role;
use quorate_protocol::wire::FailureCode;
use tokio::runtime::Runtime;

use super::*;
use crate::input_format::Compression;
use crate::input_format::tests::compress;

#[test]
fn clap_definitions_are_consistent() {
    command().debug_assert();
}

/// Returns the path and definition of every visible, runnable subcommand.
fn leaf_commands(command: &clap::Command, path: &str) -> Vec<(String, clap::Command)> {
    let inner = |sub: &clap::Command| leaf_commands(sub, &format!("{path} {}", sub.get_name()));
    match command.has_subcommands() {
        true => {
            let is_visible = |sub: &&clap::Command| sub.get_name() != "help" && !sub.is_hide_set();
            // `quorate dev` also runs without a subcommand.
            let itself = (!command.is_subcommand_required_set()).then(|| (path.trim().to_owned(), command.clone()));
            itself.into_iter().chain(command.get_subcommands().filter(is_visible).flat_map(inner)).collect()
        }
        false => vec![(path.trim().to_owned(), command.clone())],
    }
}

/// Splits a command line into words as a shell does, stopping at a pipe or redirection.
fn shell_words(line: &str) -> Vec<String> {
    let quoted = line.split('\'').enumerate();
    let pieces = quoted.flat_map(|(at, piece)| match at % 2 {
        0 => piece.split_whitespace().map(str::to_owned).collect::<Vec<_>>(),
        _ => vec![piece.to_owned()],
    });
    pieces.take_while(|word| !matches!(word.as_str(), "|" | ">")).collect()
}

#[test]
fn every_subcommand_has_examples_and_every_example_parses() {
    let commands = leaf_commands(&command(), "");
    assert!(commands.len() > 15, "{commands:?}");
    for (path, definition) in &commands {
        let help = definition.clone().render_long_help().to_string();
        let example = format!("Examples:\n  quorate {path}");
        assert!(help.contains(&example), "`quorate {path} --help` has no example; add one to examples.txt:\n{help}");
    }
    for (line, description) in examples::all() {
        assert!(line.starts_with("quorate ") && !description.starts_with("quorate "), "{line}");
        command().try_get_matches_from(shell_words(line)).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

/// Parses a command line, converting an error to its message.
fn parse(line: &str) -> Result<Cli, String> {
    Cli::try_parse_from(["quorate"].into_iter().chain(line.split_whitespace())).map_err(|error| error.to_string())
}

#[test]
fn typical_command_lines_parse() {
    for line in [
        "put k v",
        "put k - --table carts --sort 2024 --strict -w 3 --json --timeout 500ms",
        "put -k -v --context AQE --write-id 0123456789abcdef0123456789abcdef",
        "put a2V5 @file --base64",
        "get k -r 2 --profile p.toml",
        "--profile p.toml get k --json",
        "delete k --context AQE",
        "put k v --sibling -w 3",
        "range k --from a --until b --reverse --limit 1000 --after AWE",
        "delete k --print-context",
        "set add k v --print-context",
        "row get k --print-expiry",
        "status --json",
        "top --once --interval 2s --json",
        "key inspect k --table carts --sort 2024 --node n1 --json --timeout 500ms",
        "key inspect -k --base64",
        "cluster create n1=127.0.0.1:7400 n2=127.0.0.1:7410 n3=[::1]:7420 --zone n1=a --weight n2=2 --table t=lww",
        "cluster create n1=127.0.0.1:7400 --replicas 1 --certificate a.crt --key a.key --ca ca.crt",
        "import f.jsonl --existing replace --in-flight 8 --max-errors 5",
        "export --table t --output f.jsonl",
        "bench run",
        "bench run --workload b --keys 1000000 --value-size 100-2000 --rate 20000.5 --poisson --processes 2 --verify",
        "bench run --mix get=1,rmw=1 --distribution hotspot:0.1:0.9 --in-flight 8 --keep --out r.json --table t",
        "bench run --skip-load --seed 7 --mix put",
        "bench run --duration 1m --warmup 0s --timeout 500ms --distribution zipfian:1.2 --blind --json",
        "cert ca",
    ] {
        parse(line).unwrap();
    }
}

#[test]
fn invalid_arguments_are_rejected_with_a_remedy() {
    for (line, words) in [
        ("put k", "VALUE"),
        ("delete k --all --print-context", "cannot be used with"),
        ("delete k --all --if-present", "cannot be used with"),
        ("put k v --if-absent --if-revision 1", "cannot be used with"),
        ("put k v --if-revision x", "decimal number"),
        ("get k -r 0", "1..=7"),
        ("put k v -w 9", "1..=7"),
        ("get k --timeout 2h", "1ms to 60s"),
        ("get k --timeout soon", "500ms"),
        ("put k v --context %%", "base64url"),
        ("put k v --context AQE --sibling", "cannot be used with"),
        ("range k --limit 1001", "1..=1000"),
        ("set list k --limit 0", "1.."),
        ("row get k --limit 0", "1.."),
        ("row get k --versions 0", "1.."),
        ("watch --base64", "--prefix"),
        ("put k v --context =", "invalid length"),
        ("put k v --expires-at 2030-01-31T12:00:00", "with a zone"),
        ("row put k f:c=v --time 2030-01-31T12:00:00", "with a zone"),
        ("range k --after %", "invalid cursor"),
        ("range k --prefix a --from b", "cannot be used with"),
        ("watch --cursor AQE", "invalid cursor"),
        ("watch --exit-after snapshot", "--snapshot"),
        ("watch --exit-after soon", "a number of changes"),
        ("put k v --write-id 12", "32 hexadecimal digits"),
        ("cluster create", "NAME=ADDR"),
        ("cluster create n1", "NAME=VALUE"),
        ("cluster create n1=here", "here"),
        ("cluster create n1=1.2.3.4:5 --partitions 63", "power of two"),
        ("cluster create n1=1.2.3.4:5 --table t=newest", "lww or siblings"),
        ("cluster create n1=1.2.3.4:5 --certificate a.crt", "--key"),
        ("cluster create n1=1.2.3.4:5 --certificate a --key b --ca c --admin ops", "cannot be used with"),
        ("top --interval 10ms", "250ms to 60s"),
        ("top --json", "--once"),
        ("key inspect", "KEY"),
        ("key look k", "look"),
        ("import f.jsonl --existing drop", "replace"),
        ("import f.jsonl --table Up", "a-z 0-9"),
        ("bench run --mix read=5", "use one of get, put"),
        ("bench run --workload g", "a, b, c, d, e or f"),
        ("bench run --workload a --mix get", "cannot be used with"),
        ("bench run --distribution pareto", "hotspot:0.2:0.8"),
        ("bench run --distribution zipfian:x", "not a number"),
        ("bench run --value-size 1k", "100-2000"),
        ("bench run --poisson", "--rate"),
        ("bench run --duration soon", "10s"),
        ("delte k", "delete"),
    ] {
        let error = parse(line).map(drop).unwrap_err();
        assert!(error.contains(words), "{line}: {error}");
    }
}

#[test]
fn errors_map_to_documented_exit_codes() {
    let rejected = |code| {
        let failure = quorate_protocol::wire::Failure::new(code, "no");
        anyhow::Error::from(quorate_client::ClientError::Rejected { node: "n1".to_owned(), failure }).context("outer")
    };
    assert_eq!(exit_code::exit_code_for(&rejected(FailureCode::QuorumNotMet)), 5);
    assert_eq!(exit_code::exit_code_for(&rejected(FailureCode::TimedOut)), 5);
    assert_eq!(exit_code::exit_code_for(&rejected(FailureCode::BadInput)), 1);
    assert_eq!(exit_code::exit_code_for(&exit_code::UsageError("x".to_owned()).into()), 2);
    assert_eq!(exit_code::exit_code_for(&anyhow::anyhow!("x")), 1);
    let pipe = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
    assert!(exit_code::is_broken_pipe(&anyhow::Error::from(pipe).context("writing")));
}

/// A cluster of fake nodes on its own runtime, and a directory with a client profile.
struct TestCluster {
    fake: Arc<FakeCluster>,
    dir: tempfile::TempDir,
    _runtime: Runtime,
}

impl TestCluster {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let fake = runtime.block_on(FakeCluster::start());
        let dir = tempfile::tempdir().unwrap();
        fake.authority.write(dir.path()).unwrap();
        for (name, role) in [("app", Role::client("app").unwrap()), ("admin", Role::admin("admin").unwrap())] {
            let hour = std::time::Duration::from_secs(3600);
            fake.authority
                .issue(name, role, hour, quorate_pki::CertTime::now())
                .unwrap()
                .write(dir.path(), name)
                .unwrap();
        }
        let nodes: Vec<String> = fake.addresses().iter().map(|address| format!("\"{address}\"")).collect();
        let files = "certificate = \"app.crt\"\nkey = \"app.key\"\nca = \"ca.crt\"\ntimeout = \"10s\"\n";
        fs::write(dir.path().join("client.toml"), format!("nodes = [{}]\n{files}", nodes.join(", "))).unwrap();
        Self { fake, dir, _runtime: runtime }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) -> String {
        fs::write(self.path(name), text).unwrap();
        self.path(name).display().to_string()
    }

    /// Runs a command line, converting an error to its exit code and message.
    fn try_quorate(&self, line: &str) -> Result<CommandOutcome, (u8, String)> {
        let line = format!("--profile {} {line}", self.path("client.toml").display());
        dispatch(parse(&line).unwrap()).map_err(|error| (exit_code::exit_code_for(&error), output::error_text(&error)))
    }

    fn quorate(&self, line: &str) -> CommandOutcome {
        self.try_quorate(line).unwrap_or_else(|error| panic!("{line}: {error:?}"))
    }

    /// Exports the cluster and returns the item lines.
    fn export(&self) -> Vec<String> {
        let path = self.path("export.jsonl");
        assert_eq!(self.quorate(&format!("export --output {}", path.display())), CommandOutcome::Success);
        let text = fs::read_to_string(path).unwrap();
        text.lines().filter(|line| !jsonl::envelope::is_envelope_line(line.as_bytes())).map(str::to_owned).collect()
    }
}

#[test]
fn put_get_and_delete_return_expected_outcomes() {
    let cluster = TestCluster::new();
    assert_eq!(cluster.quorate("get k"), CommandOutcome::NotFound);
    assert_eq!(cluster.quorate("put k first -w 2 --strict"), CommandOutcome::Success);
    assert_eq!(cluster.quorate("get k -r 2"), CommandOutcome::Success);
    assert_eq!(cluster.quorate("put k second"), CommandOutcome::Success);
    assert_eq!(cluster.quorate("get k"), CommandOutcome::Success, "the second put replaces the first");
    assert_eq!(cluster.quorate("put k third --sibling --json"), CommandOutcome::Success);
    assert_eq!(cluster.quorate("get k"), CommandOutcome::Siblings);
    assert_eq!(cluster.quorate("get k --json"), CommandOutcome::Siblings);
    assert_eq!(cluster.quorate("delete k"), CommandOutcome::Success);
    assert_eq!(cluster.quorate("get k --json"), CommandOutcome::NotFound);
    let file = cluster.write("value", "from a file");
    assert_eq!(cluster.quorate(&format!("put /wA= @{file} --base64 --sort /w==")), CommandOutcome::Success);
    assert_eq!(
        cluster.export(),
        [concat!(
            r#"{"table":"default","key_base64":"/wA=","sort_base64":"/w==","value":"from a file","#,
            r#""written_at":"1970-01-01T00:00:01.005Z","expires_at":null}"#
        )]
    );
    cluster.fake.nodes.iter().for_each(|node| node.set_behavior(Behavior::Rejects(FailureCode::QuorumNotMet)));
    assert_eq!(cluster.try_quorate("put k third").unwrap_err().0, 5);
    assert_eq!(cluster.try_quorate("get k --sort ! --base64").unwrap_err().0, 2);
}

/// The nodes refuse every write at first, so the command can send only those that wait for no other.
#[test]
fn row_put_writes_columns_concurrently_and_each_column_in_order() {
    let cluster = TestCluster::new();
    cluster.fake.set_behavior(&Behavior::Rejects(FailureCode::Overloaded));
    let writes = || {
        let log = cluster.fake.log.lock().unwrap();
        log.iter().filter_map(|request| request.write_id).collect::<BTreeSet<_>>().len()
    };
    std::thread::scope(|scope| {
        let command = scope.spawn(|| cluster.quorate("row put k f:a=1 f:b=2 f:a=3 f:c=4 --versions 1"));
        Runtime::new().unwrap().block_on(wait_until("a write to each column", || writes() >= 3));
        assert_eq!(writes(), 3);
        cluster.fake.set_behavior(&Behavior::Healthy);
        assert_eq!(command.join().unwrap(), CommandOutcome::Success);
    });
    let parse = |line: &String| serde_json::from_str::<serde_json::Value>(line).unwrap()["value"].take();
    assert_eq!(cluster.export().iter().map(parse).collect::<Vec<_>>(), ["3", "2", "4"]);
}

#[test]
fn writes_to_linearizable_tables_have_an_exit_code_per_result() {
    let cluster = TestCluster::new();
    let code = |line: &str| cluster.try_quorate(&format!("{line} --table t.cas")).err().map_or(0, |(code, _)| code);
    for (line, expected) in [
        ("delete k --if-present", 6),
        ("put k 1 --if-absent", 0),
        ("put k 2 --if-absent", 6),
        ("put k 2 --if-revision 7", 6),
        ("add k -3 --min -1", 6),
        ("add k 1 --max 1", 6),
        ("add k 1 --if-absent", 6),
        ("add k -2 --min -1", 0),
        ("add k 1 --min 2 --max 1", 2),
        ("put k 1 -w 2", 2),
        ("set list k", 2),
        ("row scan none", 2),
    ] {
        assert_eq!(code(line), expected, "{line}");
    }
    for line in ["put k v --if-absent", "add k 1", "table create t.cas --conflicts siblings"] {
        assert!(matches!(cluster.try_quorate(line), Err((2, message)) if message.contains("in .cas")), "{line}");
    }
    for (failure, expected) in [(FailureCode::DiskFull, 1), (FailureCode::OutcomeUnknown, 5)] {
        cluster.fake.nodes.iter().for_each(|node| node.set_behavior(Behavior::Rejects(failure)));
        assert_eq!(code("add k 1"), expected);
    }
}

#[test]
fn import_into_a_linearizable_table_resumes_after_any_time() {
    let cluster = TestCluster::new();
    let stored = || {
        let parse = |line: &String| serde_json::from_str::<serde_json::Value>(line).unwrap()["value"].take();
        cluster.export().iter().map(parse).collect::<Vec<_>>()
    };
    let file = cluster.write("in.jsonl", r#"{"key":"k","value":"imported"}"#);
    let import = |existing| cluster.quorate(&format!("import {file} --table t.cas --existing {existing}"));
    cluster.quorate("put k old --table t.cas");
    assert_eq!(import("skip"), CommandOutcome::Success);
    assert_eq!(import("add"), CommandOutcome::Failed);
    assert!(cluster.path("in.jsonl.quorate-progress").exists());
    // A day later, two writes move the item's receipt horizon past the write IDs of the interrupted import.
    for offset in [43_200_000, 86_400_000] {
        assert_eq!(stored(), ["old"]);
        cluster.fake.clock_offset.store(offset, std::sync::atomic::Ordering::Relaxed);
        cluster.quorate("put k old --table t.cas");
    }
    assert_eq!(import("replace"), CommandOutcome::Success);
    assert_eq!(stored(), ["imported"]);
}

#[test]
fn import_of_an_export_restores_all_items_and_siblings() {
    let cluster = TestCluster::new();
    for line in ["put a 1", "put a 2 --sibling", "put b 3 --sort x", "put c 4 --table other", "put d 5", "delete d"] {
        cluster.quorate(line);
    }
    let exported = cluster.export();
    assert_eq!(exported.len(), 4, "{exported:?}");
    let file = cluster.write("in.jsonl", exported.join("\n") + "\n");
    // Clear the nodes to simulate a new cluster with the same CA.
    for node in &cluster.fake.nodes {
        node.items.lock().unwrap().clear();
    }
    assert_eq!(cluster.quorate(&format!("import {file}")), CommandOutcome::Success);
    assert_eq!(values(&cluster.export()), values(&exported));
    assert!(!cluster.path("in.jsonl.quorate-progress").exists());
    // Later runs skip the existing items or replace them with equal values.
    for existing in ["skip", "replace"] {
        assert_eq!(cluster.quorate(&format!("import {file} --existing {existing}")), CommandOutcome::Success);
        assert_eq!(values(&cluster.export()), values(&exported), "{existing}");
    }
    // With `--existing add`, every run adds siblings.
    assert_eq!(cluster.quorate(&format!("import {file} --existing add")), CommandOutcome::Success);
    assert_eq!(cluster.export().len(), 2 * exported.len());
}

/// Returns the sorted keys and values of the lines. Contexts and dots are omitted because they differ between imports.
fn values(lines: &[String]) -> Vec<(String, String)> {
    let field = |line: &serde_json::Value, name: &str| line[name].as_str().unwrap_or_default().to_owned();
    let lines = lines.iter().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let mut out: Vec<_> =
        lines.map(|line| (field(&line, "key") + &field(&line, "sort"), field(&line, "value"))).collect();
    out.sort();
    out
}

#[test]
fn import_skips_replaces_or_adds_to_existing_items() {
    let cluster = TestCluster::new();
    cluster.quorate("put k old");
    let file = cluster.write("in.jsonl", "{\"key\":\"k\",\"value\":\"new\"}\n");
    let now = |cluster: &TestCluster| values(&cluster.export()).into_iter().map(|(_, value)| value).collect::<Vec<_>>();
    cluster.quorate(&format!("import {file}"));
    assert_eq!(now(&cluster), ["old"]);
    cluster.quorate(&format!("import {file} --existing add"));
    assert_eq!(now(&cluster), ["new", "old"]);
    let file = cluster.write("other.jsonl", "\n{\"key\":\"k\",\"value\":\"newer\"}");
    cluster.quorate(&format!("import {file} --existing replace"));
    assert_eq!(now(&cluster), ["newer"]);
}

#[test]
fn import_reports_bad_lines_and_stores_the_rest() {
    let cluster = TestCluster::new();
    let text =
        "{\"key\":\"a\",\"value\":\"1\"}\nnonsense\n{\"key\":\"b\",\"value\":\"2\"}\n{\"kye\":\"c\",\"value\":\"3\"}\n";
    let file = cluster.write("in.jsonl", text);
    assert_eq!(cluster.quorate(&format!("import {file}")), CommandOutcome::Failed);
    assert_eq!(cluster.export().len(), 2);
    // Retrying cannot fix invalid lines, so no progress file is kept.
    assert!(!cluster.path("in.jsonl.quorate-progress").exists());
    assert_eq!(cluster.quorate(&format!("import {file} --max-errors 1")), CommandOutcome::Failed);
    assert!(cluster.path("in.jsonl.quorate-progress").exists());

    let file = cluster.write("more.jsonl", "{\"key\":\"z\",\"value\":\"1\"}\n");
    cluster.fake.nodes.iter().for_each(|node| node.set_behavior(Behavior::Rejects(FailureCode::QuorumNotMet)));
    assert_eq!(cluster.quorate(&format!("import {file}")), CommandOutcome::Failed);
    assert!(cluster.path("more.jsonl.quorate-progress").exists());
    cluster.fake.nodes.iter().for_each(|node| node.set_behavior(Behavior::Healthy));
    assert_eq!(cluster.quorate(&format!("import {file}")), CommandOutcome::Success);
    assert!(!cluster.path("more.jsonl.quorate-progress").exists());
}

#[test]
fn export_that_was_saved_on_windows_and_compressed_imports_the_same_items() {
    let cluster = TestCluster::new();
    cluster.quorate("put a 1");
    cluster.quorate("put b 2 --sort x");
    let expected = values(&cluster.export());
    let text = fs::read_to_string(cluster.path("export.jsonl")).unwrap();
    let text = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
    for compression in [Compression::None, Compression::Gzip, Compression::Zstd] {
        cluster.fake.nodes.iter().for_each(|node| node.items.lock().unwrap().clear());
        let file = cluster.write("in", compress(text.as_bytes(), compression));
        assert_eq!(cluster.quorate(&format!("import {file}")), CommandOutcome::Success, "{compression:?}");
        assert_eq!(values(&cluster.export()), expected, "{compression:?}");
    }
}

#[test]
fn compressed_import_resumes_after_its_last_finished_line() {
    let cluster = TestCluster::new();
    let text = b"{\"key\":\"a\",\"value\":\"1\"}\nnonsense\n{\"key\":\"b\",\"value\":\"2\"}\n";
    let file = cluster.write("in.gz", compress(text, Compression::Gzip));
    assert_eq!(cluster.quorate(&format!("import {file} --max-errors 1")), CommandOutcome::Failed);
    cluster.quorate("delete a");
    assert_eq!(cluster.quorate(&format!("import {file}")), CommandOutcome::Failed);
    assert_eq!(values(&cluster.export()), [("b".to_owned(), "2".to_owned())]);
}

#[test]
fn import_of_an_unreadable_format_names_the_cause_and_stores_nothing() {
    let cluster = TestCluster::new();
    let text = "{\"key\":\"a\",\"value\":\"1\"}\n".repeat(100);
    let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let gzip = compress(text.as_bytes(), Compression::Gzip);
    for (content, cause) in [
        (&b"\xfd7zXZ\0"[..], "compressed with xz"),
        (&utf_16, "UTF-16"),
        (&compress(&utf_16, Compression::Zstd), "UTF-16"),
        (&gzip[..gzip.len() - 9], "truncated"),
    ] {
        let (_, error) = cluster.try_quorate(&format!("import {}", cluster.write("in", content))).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!(cluster.export(), [""; 0]);
}

#[test]
fn flags_that_would_be_ignored_are_usage_errors() {
    let cluster = TestCluster::new();
    for (line, flag) in [
        ("keys --base64", "--base64"),
        ("row get k family --prefix", "--prefix"),
        ("probe 127.0.0.1:1", "--profile"),
        ("dev remove n1", "--profile"),
        ("bench run --api http --region x", "--region"),
        ("cluster create n1=127.0.0.1:1 --zone n1=", "--zone"),
    ] {
        assert!(matches!(cluster.try_quorate(line), Err((2, message)) if message.starts_with(flag)), "{line}");
    }
}

#[test]
fn repeated_exports_list_items_in_the_same_order() {
    let cluster = TestCluster::new();
    let lines: Vec<String> = (0..500).map(|n| format!("{{\"key\":\"key {n}\",\"value\":\"{n}\"}}")).collect();
    let file = cluster.write("in.jsonl", lines.join("\n"));
    assert_eq!(cluster.quorate(&format!("import {file} --in-flight 32")), CommandOutcome::Success);
    let first = cluster.export();
    assert_eq!(first.len(), 500);
    assert_eq!(cluster.export(), first);
}

#[test]
fn status_fails_only_if_no_node_responds() {
    let cluster = TestCluster::new();
    assert_eq!(cluster.quorate("status"), CommandOutcome::Success);
    cluster.fake.nodes[0].stop();
    assert_eq!(cluster.quorate("status --json --timeout 300ms"), CommandOutcome::Success);
    cluster.fake.nodes[1].stop();
    cluster.fake.nodes[2].stop();
    assert_eq!(cluster.quorate("status --timeout 300ms"), CommandOutcome::Failed);
}

#[test]
fn key_inspect_and_top_succeed_while_any_node_responds() {
    let cluster = TestCluster::new();
    assert_eq!(cluster.quorate("put k first"), CommandOutcome::Success);
    for line in
        ["key inspect k", "key inspect k --json", "key inspect nothing --node n2", "top --once --interval 250ms"]
    {
        assert_eq!(cluster.quorate(line), CommandOutcome::Success, "{line}");
    }
    let (code, text) = cluster.try_quorate("key inspect k --node n9").unwrap_err();
    assert_eq!(code, 2);
    assert!(text.contains("no member has this name or ID; the members are n1, n2, n3"), "{text}");
    cluster.fake.nodes[0].stop();
    cluster.fake.nodes[1].stop();
    assert_eq!(cluster.quorate("key inspect k --timeout 300ms"), CommandOutcome::Success);
    assert_eq!(cluster.quorate("key inspect k --timeout 300ms --node n1"), CommandOutcome::Failed);
    assert_eq!(cluster.quorate("top --once --json --interval 250ms"), CommandOutcome::Success);
}

#[test]
fn cluster_create_resumes_and_rejects_a_different_spec() {
    let cluster = TestCluster::new();
    let dir = Path::display(cluster.dir.path()).to_string();
    let nodes: Vec<String> =
        (1..).zip(cluster.fake.addresses()).map(|(n, address)| format!("n{n}={address}")).collect();
    let create = format!("cluster create {} --admin-dir {dir} --partitions 8", nodes.join(" "));
    assert_eq!(cluster.quorate(&create), CommandOutcome::Success);
    let record = |node: usize| cluster.fake.nodes[node].spec.lock().unwrap().clone();
    let created = record(0).unwrap();
    assert_eq!((record(1), record(2)), (Some(created.clone()), Some(created.clone())));
    // One node lost the spec in a power failure. Repeating the command sends it the same spec.
    *cluster.fake.nodes[2].spec.lock().unwrap() = None;
    assert_eq!(cluster.quorate(&create), CommandOutcome::Success);
    assert_eq!(record(2), Some(created.clone()));
    let (code, text) = cluster.try_quorate(&format!("{create} --table t=lww")).unwrap_err();
    assert_eq!(code, 1);
    assert!(text.contains("given --table t=lww, created with no --table") && !text.contains("empty"), "{text}");
    assert!(text.contains("differs in tables") && text.contains(&created.layout.to_string()), "{text}");
    cluster.fake.nodes[1].stop();
    let (_, text) = cluster.try_quorate(&format!("{create} --timeout 300ms")).unwrap_err();
    assert!(text.contains("nothing was changed") && text.contains("n2: cannot reach"), "{text}");
    let (code, text) = cluster.try_quorate("cluster create n1=127.0.0.1:1 --zone n2=a --admin-dir .").unwrap_err();
    assert_eq!(code, 2, "{text}");
    let (_, text) = cluster.try_quorate("cluster create n1=127.0.0.1:1 --admin-dir /nonexistent").unwrap_err();
    assert!(text.contains("quorate cert admin"), "{text}");
}

#[test]
fn cluster_create_succeeds_with_an_unverified_node_only_if_the_cluster_existed() {
    let cluster = TestCluster::new();
    let dir = Path::display(cluster.dir.path()).to_string();
    let nodes: Vec<String> =
        (1..).zip(cluster.fake.addresses()).map(|(n, address)| format!("n{n}={address}")).collect();
    let create = format!("cluster create {} --admin-dir {dir} --partitions 8", nodes.join(" "));
    cluster.fake.nodes[1].is_unverified.store(true, Ordering::Relaxed);
    assert_eq!(cluster.quorate(&format!("{create} --timeout 3s")), CommandOutcome::Unconfirmed);
    assert!(cluster.fake.nodes.iter().all(|node| node.spec.lock().unwrap().is_some()));
    assert_eq!(cluster.quorate(&create), CommandOutcome::Success);
}

#[test]
fn explicit_admin_flags_override_an_admin_profile() {
    let cluster = TestCluster::new();
    let profile = fs::read_to_string(cluster.path("client.toml")).unwrap();
    cluster.write("client.toml", profile.replace("app.", "admin."));
    for flags in ["--admin missing", "--admin-dir missing", "--certificate missing --key missing --ca missing"] {
        let (_, text) = cluster.try_quorate(&format!("cluster pause --timeout 300ms {flags}")).unwrap_err();
        assert!(text.contains("cannot load an administrator certificate") && text.contains("missing"), "{text}");
        assert_eq!(text.matches("os error 2").count(), 1, "{text}");
    }
}
