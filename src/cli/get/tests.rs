//! Tests of `cli::get`.

use bytes::Bytes;
use quorate_protocol::types::{ActorId, Hlc, WallTime, WriteId};
use quorate_protocol::version::Dot;

use super::*;

fn value(bytes: &'static str, counter: u64) -> Value {
    Value {
        is_imported: false,
        bytes: Bytes::from_static(bytes.as_bytes()),
        dot: Dot::new(ActorId::new(1), counter),
        write_id: WriteId::new(1),
        written_at: WallTime::from_millis(0),
        hlc: Hlc::ZERO,
        expires_at: None,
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
                    --- version 2 of 2, dot 0000000000000001:2, written 1970-01-01T00:00:00.000Z\nb\n";
    assert_eq!(output, expected);
}

#[test]
fn out_of_range_time_is_clamped_to_year_9999() {
    assert_eq!(output::format_time(WallTime::from_millis(u64::MAX)), "9999-12-31T23:59:59.999Z");
}
