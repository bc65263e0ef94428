//! Tests of `cli::jsonl`.

use quorate_client::{Context, Value};
use quorate_protocol::types::{ActorId, Hlc, WallTime, WriteId};
use quorate_protocol::version::Dot;

use super::*;

fn parse(text: &str) -> Result<ItemLine, String> {
    ItemLine::parse(text.as_bytes(), &TableName::new("default".into()).unwrap())
}

#[test]
fn omitted_fields_use_defaults() {
    let line = parse(r#"{"key":"k","value":""}"#).unwrap();
    assert_eq!(format!("{:?}", line.address), "default/k");
    assert!(line.value.is_empty());
    let line =
        parse(r#"{"table":"t","key_base64":"/wA=","sort_base64":"AA","value_base64":"_-8","context":"x"}"#).unwrap();
    assert_eq!((&line.address.key()[..], &line.address.sort()[..]), (&[0xff, 0][..], &[0][..]));
    assert_eq!(line.value, [0xff, 0xef].as_slice());
}

#[test]
fn invalid_lines_are_rejected_with_a_reason() {
    let long = "x".repeat(1025);
    for (text, words) in [
        ("nonsense", "column"),
        ("[]", "expected"),
        ("[", "one JSON object per line"),
        (r#"{"value":"v"}"#, r#"missing field "key""#),
        (r#"{"key":"k"}"#, r#"missing field "value""#),
        (r#"{"key":"k","value":"v","vlaue":"w"}"#, "unknown field `vlaue`"),
        (r#"{"key":"k","key_base64":"aw==","value":"v"}"#, "remove one"),
        (r#"{"key":"k","value_base64":"!"}"#, r#""value_base64" is not valid base64"#),
        (r#"{"key":"","value":"v"}"#, "the key is empty"),
        (r#"{"key":"k","table":"No","value":"v"}"#, "a-z 0-9"),
        (r#"{"key":"k","value":7}"#, "expected a string"),
        (r#"{"key":"k","value":"v","expires_at":7}"#, "expected a string"),
        (r#"{"key":"k","value":"v","expires_at":"never"}"#, "invalid time"),
        (r#"{"key":"k","value":"v","written_at":"today"}"#, r#"invalid time "today" in "written_at""#),
        (r#"{"key":"k","value":"v","written_at":"1970-01-01T00:00:00Z"}"#, "must be after"),
        (r#"{"key":"k","value":"v","write_counter":1}"#, r#"requires "written_at""#),
        (r#"{"key":"k","value":"v"} {}"#, "trailing"),
        (&format!(r#"{{"key":"{long}","value":"v"}}"#), "the limit is 1024"),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.contains(words), "{text}: {error}");
        assert!(!error.contains("line 1"), "{error}");
    }
}

#[test]
fn encoded_lines_round_trip() {
    let value = |bytes: &'static [u8], counter| Value {
        bytes: Bytes::from_static(bytes),
        dot: Dot::new(ActorId::new(9), counter),
        write_id: WriteId::new(1),
        written_at: WallTime::from_millis(0),
        hlc: Hlc::ZERO,
        expires_at: None,
        is_restored: false,
    };
    let address = Address::new("t".into(), Bytes::from_static(b"\xff\0key"), "s\"ort".into()).unwrap();
    let context = Context::from_token(Bytes::from_static(b"token"));
    let read = Versions { context, values: vec![value(b"text\n", 1), value(b"\xfe", 2)] };
    let text = encode_lines(&address, &read).unwrap();
    let lines: Vec<ItemLine> = text.lines().map(|line| parse(line).unwrap()).collect();
    assert!(lines[0].write_time < lines[1].write_time, "siblings with equal times keep the order of their dots");
    assert!(lines[0].is_sibling_of(&lines[1]));
    assert!(lines.iter().all(|line| line.address == address));
    assert_eq!((&lines[0].value[..], &lines[1].value[..]), (&b"text\n"[..], &b"\xfe"[..]));
    assert!(text.contains(r#""dot":"0000000000000009:2","written_at":"1970-01-01T00:00:00.000Z""#), "{text}");

    let expiring = Value { expires_at: Some(WallTime::from_millis(1_800_000_000_123)), ..value(b"v", 1) };
    let text = encode_lines(&address, &Versions { values: vec![expiring], ..read.clone() }).unwrap();
    assert!(text.contains(r#""expires_at":"2027-01-15T08:00:00.123Z""#), "{text}");
    assert_eq!(parse(&text).unwrap().expiry, ImportExpiry::At(WallTime::from_millis(1_800_000_000_123)));

    let plain = &Address::new("t".into(), "k".into(), "".into()).unwrap();
    let single = Versions { values: vec![value(b"v", 1)], ..read.clone() };
    let text = encode_lines(plain, &single).unwrap();
    let times = r#""written_at":"1970-01-01T00:00:00.000Z","write_counter":1,"expires_at":null"#;
    assert_eq!(text, format!("{{\"table\":\"t\",\"key\":\"k\",\"value\":\"v\",{times}}}\n"));
    let by_hand = text.replace(",\"expires_at\":null", "");
    assert_eq!(
        [parse(&text).unwrap().expiry, parse(&by_hand).unwrap().expiry],
        [ImportExpiry::Never, ImportExpiry::TableDefault]
    );
    assert_eq!(encode_lines(&address, &Versions { values: Vec::new(), ..read }).unwrap(), "");
}

/// If siblings were exported in dot order, an older one could be imported last and win.
#[test]
fn siblings_are_exported_oldest_first() {
    let value = |(text, counter, stamp): (&'static str, u64, u64)| Value {
        bytes: text.into(),
        dot: Dot::new(ActorId::new(9), counter),
        write_id: WriteId::new(1),
        written_at: WallTime::from_millis(0),
        hlc: Hlc::from_bits(stamp),
        expires_at: None,
        is_restored: false,
    };
    let read =
        Versions { values: [("new", 1, 8), ("old", 2, 7)].map(value).into(), context: Context::from_token("t".into()) };
    let lines = encode_lines(&Address::new("t".into(), "k".into(), Bytes::new()).unwrap(), &read).unwrap();
    assert_eq!(lines.lines().map(|line| parse(line).unwrap().value).collect::<Vec<_>>(), ["old", "new"]);
    assert!(lines.lines().map(|line| parse(line).unwrap().write_time.unwrap().to_bits()).eq([7, 8]));
}
