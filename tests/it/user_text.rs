//! Tests of the commands with line breaks, huge and empty arguments, and the files and times that users have.

use std::fs;

use crate::access::ONE_NODE;
use crate::support::{CommandOutput, TestCluster};

fn run(cluster: &TestCluster, arguments: &[&str]) -> CommandOutput {
    cluster.quorate().args(arguments).run()
}

#[test]
fn line_breaks_and_tabs_forge_no_line_or_column_in_a_pipe() {
    let cluster = TestCluster::start(ONE_NODE);
    let text = |arguments: &[&str]| run(&cluster, arguments).expect_code(0).text();
    text(&["put", "a\nb", "c\nd", "--sort", "e\tf"]);
    assert_eq!(text(&["keys"]), "$'a\\nb'\n");
    assert_eq!(text(&["scan"]), "$'a\\nb'\t$'e\\tf'\t$'c\\nd'\n");
    assert_eq!(text(&["range", "a\nb"]), "$'e\\tf'\t$'c\\nd'\n");
    assert_eq!(text(&["get", "a\nb", "--sort", "e\tf"]), "c\nd");
    text(&["set", "add", "set", "a\nb"]);
    assert_eq!(text(&["set", "list", "set"]), "$'a\\nb'\n");
    text(&["row", "put", "a\tb", "f:c\nd=e\tf", "--table", "rows", "--versions", "2", "--time", "1"]);
    let cell = "$'a\\tb'\t$'f:c\\nd'\t1970-01-01T00:00:00.000001Z\t$'e\\tf'\n";
    assert_eq!(text(&["row", "scan", "--table", "rows"]), cell);
    text(&["record", "put", "record", "a\nb=c", "d=e\nf"]);
    assert_eq!(text(&["record", "get", "record"]), "$'a\\nb'=c\nd:=\"e\\nf\"\n");
    let error = run(&cluster, &["key", "inspect", "k", "--node", "a\nerror: b"]).expect_code(2).stderr;
    assert_eq!(error.lines().count(), 1, "{error}");
}

#[test]
fn errors_quote_a_bounded_part_of_huge_input_and_keep_the_cause() {
    let cluster = TestCluster::start(ONE_NODE);
    let huge = "x\n ".repeat(30_000);
    let name = serde_json::Value::from(huge.as_str());
    cluster.write("field.jsonl", format!("{{{name}:1}}"));
    cluster.write("time.jsonl", format!(r#"{{"key":"k","value":"v","expires_at":{name}}}"#));
    for (arguments, cause) in [
        (&["import", "field.jsonl"][..], "expected one of `table`"),
        (&["import", "time.jsonl"], "with a zone"),
        (&["import", &huge], "File name too long"),
        (&["get", "k", "--timeout", &huge], "such as 500ms"),
        (&["get", &huge, "--base64"], "not valid base64"),
        (&["row", "put", "k", &huge], "expected FAMILY:COLUMN=VALUE"),
    ] {
        let error = run(&cluster, arguments).stderr;
        assert!(error.len() < 3000 && error.contains(cause) && !error.contains("x\n"), "{cause}: {error:.4000}");
    }
}

#[test]
fn empty_arguments_and_variables_are_refused_and_delete_nothing() {
    let cluster = TestCluster::start(ONE_NODE);
    run(&cluster, &["put", "k", ""]).expect_code(0);
    for (command, flag) in [("delete k", "--sort"), ("delete k", "--context"), ("keys", "--prefix")] {
        let refused = cluster.quorate().args(command.split(' ')).args([flag, ""]).run();
        refused.expect_code(2).expect_stderr(&[flag]);
    }
    let delete = cluster.without_profile().args(["delete", "k"]).env("QUORATE_PROFILE", "");
    delete.run().expect_code(1).expect_stderr(&["QUORATE_PROFILE is empty"]);
    let grant = cluster.without_profile().args(["access", "grant", "app", "read", "table:t", "--member"]);
    let grant = grant.arg(cluster.address(0).to_string()).env("QUORATE_PROFILE", "");
    grant.run().expect_code(1).expect_stderr(&["QUORATE_PROFILE is empty"]);
    let list = cluster.quorate().args(["backup", "list"]).env("QUORATE_BACKUP_REPOSITORY", "");
    list.run().expect_code(2);
    assert_eq!(run(&cluster, &["get", "k"]).expect_code(0).text(), "");
}

#[test]
fn times_with_an_offset_are_converted_to_utc() {
    let cluster = TestCluster::start(ONE_NODE);
    let local = "2033-03-04T10:00:00+01:00";
    let utc = "2033-03-04T09:00:00.000Z";
    run(&cluster, &["put", "put", "v", "--expires-at", local]).expect_code(0);
    let line = format!("{{\"key\":\"imported\",\"value\":\"v\",\"expires_at\":\"{local}\"}}\n");
    let input = zstd::encode_all(line.as_bytes(), 1).expect("failed to compress");
    cluster.quorate().args(["import", "-"]).stdin(&input).run().expect_code(0);
    for key in ["put", "imported"] {
        assert_eq!(run(&cluster, &["get", key, "--json"]).json()["versions"][0]["expires_at"], utc);
    }
    cluster.as_app("row put r f:c=v --versions 2 --time 2020-01-01T00:30:00-02:00").expect_code(0);
    assert_eq!(cluster.as_app("row get r").text(), "f:c\t2020-01-01T02:30:00.000000Z\tv\n");
    assert_eq!(cluster.as_admin(&format!("audit --since {local}")).expect_code(0).text(), "");
}

#[test]
fn certificates_keys_and_secrets_may_be_windows_text() {
    let cluster = TestCluster::start(ONE_NODE);
    let files = cluster.credential_files("ops");
    for path in [files.certificate, files.key, files.ca] {
        let text = fs::read_to_string(&path).expect("failed to read the file");
        fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).expect("failed to write the file");
    }
    cluster.write("plain", "0123456789abcdefghij");
    cluster.write("windows", "\u{feff}0123456789abcdefghij \r\n");
    let add = |file| cluster.as_admin(&format!("access key add app --access-key chosen-key --secret-file {file}"));
    add("windows").expect_code(0);
    add("plain").expect_code(0).expect_stdout(&["already exists with this principal and secret"]);
}
