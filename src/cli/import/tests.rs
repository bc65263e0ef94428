//! Tests of `cli::import`.

use std::io::Cursor;

use quorate_protocol::types::WriteId;

use super::source::{LINE_BYTES_MAX, write_id};
use super::*;

fn entries(text: &str, skip: u64) -> Vec<ImportEntry> {
    let table = TableName::new("default".into()).unwrap();
    let mut source = ImportReader::new(Cursor::new(text.as_bytes()), 7, table, skip);
    std::iter::from_fn(|| source.next().unwrap()).collect()
}

/// A user would have every item twice after an import that was resumed by a newer program.
#[test]
fn write_ids_never_change() {
    let digest = FileDigest::compute(Cursor::new(b"{\"key\":\"a\",\"value\":\"1\"}\n")).unwrap();
    let found = [write_id(0, 1).as_u128(), write_id(0x0123_4567_89ab_cdef, 4711).as_u128(), digest.hash];
    assert_eq!(
        found.map(|id| format!("{id:032x}")),
        ["c2900041aeb96b7bb1fd99763215efd2", "438d05d7b580af1fc1b2c27b7930987e", "3642a76666ff2b1339fdf2f67201780b"]
    );
}

/// Somebody imported a file, deleted some of it, and imported it again: nothing was stored.
#[test]
fn each_run_has_names_of_its_own_and_keeps_them() {
    let seed = |run| ImportCheckpoint::new(7, run).write_id_seed();
    assert_ne!(seed(1), seed(2));
    assert_eq!(format!("{:032x}", seed(1)), "7ac4b9f72cde3fd83db61d62f06d76c4");
}

#[test]
fn digest_counts_lines_with_and_without_the_last_newline() {
    for (text, lines) in [("", 0), ("a", 1), ("a\n", 1), ("a\nb", 2), ("a\n\nb\n", 3)] {
        assert_eq!(FileDigest::compute(Cursor::new(text)).unwrap().lines, lines, "{text:?}");
    }
}

#[test]
fn lines_become_units_and_siblings_stay_together() {
    let text = "{\"key\":\"a\",\"value\":\"1\"}\n\
                \n\
                {\"key\":\"b\",\"value\":\"2\",\"context\":\"c\"}\n\
                {\"key\":\"b\",\"value\":\"3\",\"context\":\"c\"}\n\
                {\"key\":\"b\",\"value\":\"4\",\"context\":\"d\"}\n\
                oops\n\
                {\"key\":\"b\",\"value\":\"5\"}\n\
                {\"key\":\"b\",\"value\":\"6\"}";
    let lines = |entry: &ImportEntry| match entry {
        ImportEntry::Item(item) => item.lines(),
        ImportEntry::Blank(line) | ImportEntry::Invalid { line, .. } => *line..=*line,
    };
    let found = entries(text, 0);
    assert_eq!(found.iter().map(lines).collect::<Vec<_>>(), [1..=1, 2..=2, 3..=4, 5..=5, 6..=6, 7..=7, 8..=8]);
    assert!(matches!(found[1], ImportEntry::Blank(2)) && matches!(found[4], ImportEntry::Invalid { line: 6, .. }));
    let ImportEntry::Item(item) = &found[2] else { panic!("{found:?}") };
    let ids: Vec<WriteId> = item.versions.iter().map(|version| version.write_id).collect();
    assert_eq!(ids, [write_id(7, 3), write_id(7, 4)]);
    // A resumed run sees the same lines under the same names.
    assert_eq!(entries(text, 5), found[4..]);
}

#[test]
fn line_beyond_all_limits_is_bad_and_the_next_one_is_read() {
    let text = format!("{}\n{{\"key\":\"a\",\"value\":\"1\"}}\n", "x".repeat(LINE_BYTES_MAX + 10));
    let found = entries(&text, 0);
    assert!(
        matches!(&found[0], ImportEntry::Invalid { line: 1, reason } if reason.contains("more than any value needs"))
    );
    assert!(matches!(&found[1], ImportEntry::Item(item) if item.lines() == (2..=2)));
}

#[test]
fn progress_stands_before_the_first_gap() {
    let mut tracker = LineTracker::new(ImportCheckpoint::new(7, 1));
    tracker.finish(2..=3);
    tracker.finish_invalid(6);
    tracker.finish(5..=5);
    tracker.finish(7..=9);
    assert_eq!((tracker.checkpoint().line, tracker.ranges()), (0, 2));
    tracker.finish(1..=1);
    assert_eq!((tracker.checkpoint().line, tracker.checkpoint().invalid), (3, 0));
    tracker.finish(4..=4);
    assert_eq!((tracker.checkpoint().line, tracker.checkpoint().invalid, tracker.ranges()), (9, 1, 0));
}

#[test]
fn progress_comes_back_from_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = ImportCheckpoint::path_for(&dir.path().join("f.jsonl"));
    assert!(path.ends_with("f.jsonl.quorate-progress"));
    assert_eq!(ImportCheckpoint::load(&path).unwrap(), None);
    let checkpoint = ImportCheckpoint { digest: u128::MAX - 1, run_id: Some(3), line: 4711, invalid: 2 };
    checkpoint.save(&path).unwrap();
    checkpoint.save(&path).unwrap();
    assert_eq!(ImportCheckpoint::load(&path).unwrap(), Some(checkpoint));
    // A file of an earlier version: its run goes on under the names that it began with.
    std::fs::write(&path, r#"{"digest":"07","line":1,"bad":0}"#).unwrap();
    let earlier = ImportCheckpoint::load(&path).unwrap().unwrap();
    assert_eq!((earlier.run_id, earlier.write_id_seed()), (None, 7));
    std::fs::write(&path, "{").unwrap();
    assert!(format!("{:#}", ImportCheckpoint::load(&path).unwrap_err()).contains("remove it"));
    ImportCheckpoint::remove(&path).unwrap();
    ImportCheckpoint::remove(&path).unwrap();
}
