//! Tests of `cli::get`.

use bytes::Bytes;
use clap::Parser as _;
use quorate_client::Context;
use quorate_protocol::types::{ActorId, Hlc, WallTime, WriteId};
use quorate_protocol::version::Dot;

use super::*;
use crate::{Cli, Command};

fn value(bytes: &'static str, counter: u64) -> Value {
    Value {
        bytes: Bytes::from_static(bytes.as_bytes()),
        dot: Dot::new(ActorId::new(1), counter),
        write_id: WriteId::new(1),
        written_at: WallTime::from_millis(0),
        hlc: Hlc::ZERO,
        expires_at: None,
        is_restored: false,
    }
}

#[test]
fn newline_is_appended_only_on_a_terminal() {
    assert_eq!(format_values(&[value("bread", 1)], false), b"bread");
    assert_eq!(format_values(&[value("bread", 1)], true), b"bread\n");
    assert_eq!(format_values(&[value("bread\n", 1)], true), b"bread\n");
}

#[test]
fn each_sibling_has_a_header_with_dot_and_time() {
    let output = String::from_utf8(format_values(&[value("a", 1), value("b\n", 2)], false)).unwrap();
    let expected = "--- version 1 of 2, dot 0000000000000001:1, written 1970-01-01T00:00:00.000Z\na\n\
                    --- version 2 of 2, dot 0000000000000001:2, written 1970-01-01T00:00:00.000Z\n$'b\\n'\n";
    assert_eq!(output, expected);
}

#[test]
fn out_of_range_time_is_clamped_to_year_9999() {
    assert_eq!(output::format_time(WallTime::from_millis(u64::MAX)), "9999-12-31T23:59:59.999Z");
}

#[test]
fn context_is_printed_only_on_request_or_with_siblings() {
    let context = Context::from_token(Bytes::from_static(b"token"));
    let stderr = |flags: &[&str], values: &[Value]| {
        let cli = Cli::parse_from(["quorate", "get", "k"].iter().chain(flags));
        let Command::Get(args) = cli.command else { panic!("expected the get command") };
        diagnostics(&args, &Versions { context: context.clone(), values: values.to_vec() }, "t/k")
    };
    let context_line = format!("context: {context}");
    let expiring = [Value { expires_at: Some(WallTime::from_millis(1)), ..value("a", 1) }];
    assert_eq!(stderr(&[], &expiring), [""; 0]);
    assert_eq!(stderr(&["--print-context"], &expiring), [context_line.as_str()]);
    assert_eq!(stderr(&[], &[value("a", 1), value("b", 2)]).last(), Some(&context_line));
    assert!(matches!(stderr(&[], &[]).as_slice(), [line] if line.starts_with("t/k not found")));
    assert_eq!(stderr(&["--print-context"], &[]).last(), Some(&context_line));
}
