//! Tests of `cli::import`.

use std::io::Cursor;

use super::envelope::LINE_BYTES_MAX;
use super::source::write_id;
use super::*;

const RUN: WriteId = WriteId::new(7);

fn entries(text: &str, skip: u64) -> Vec<ImportEntry> {
    let table = TableName::new("default".into()).unwrap();
    let mut source = ImportReader::new(Cursor::new(text.as_bytes()), RUN, table, skip);
    std::iter::from_fn(|| source.next().unwrap()).collect()
}

#[test]
fn resumed_run_repeats_its_write_ids_and_a_new_run_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("progress");
    let (first, attempt) = resume_or_start(&path, 7, WallTime::default()).unwrap();
    assert_eq!(attempt, Attempt::First);
    assert!(write_id(first.run_id, 1 << 62).created_at().is_some());
    assert_eq!(resume_or_start(&path, 7, WallTime::default()).unwrap(), (first, Attempt::Repeat));
    ImportCheckpoint::remove(&path).unwrap();
    assert_ne!(resume_or_start(&path, 7, WallTime::default()).unwrap().0.run_id, first.run_id);
}

#[test]
fn consecutive_sibling_lines_form_one_item() {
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
    assert_eq!(ids, [write_id(RUN, 3), write_id(RUN, 4)]);
    // A resumed run assigns the same write IDs to the same lines.
    assert_eq!(entries(text, 5), found[4..]);
}

#[test]
fn oversized_line_is_invalid_and_the_next_line_is_read() {
    let text = format!("{}\n{{\"key\":\"a\",\"value\":\"1\"}}\n", "x".repeat(LINE_BYTES_MAX + 10));
    let found = entries(&text, 0);
    assert!(
        matches!(&found[0], ImportEntry::Invalid { line: 1, reason } if reason.contains("exceeds the maximum length"))
    );
    assert!(matches!(&found[1], ImportEntry::Item(item) if item.lines() == (2..=2)));
}

#[test]
fn checkpoint_stops_at_the_first_unfinished_line() {
    let mut tracker = LineTracker::new(ImportCheckpoint::new(7, RUN));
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
fn checkpoint_round_trips_through_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = ImportCheckpoint::path_for(&dir.path().join("f.jsonl"));
    assert!(path.ends_with("f.jsonl.quorate-progress"));
    assert_eq!(ImportCheckpoint::load(&path).unwrap(), None);
    let checkpoint = ImportCheckpoint { digest: u128::MAX - 1, run_id: RUN, line: 4711, invalid: 2 };
    checkpoint.save(&path).unwrap();
    checkpoint.save(&path).unwrap();
    assert_eq!(ImportCheckpoint::load(&path).unwrap(), Some(checkpoint));
    std::fs::write(&path, "{").unwrap();
    assert!(format!("{:#}", ImportCheckpoint::load(&path).unwrap_err()).contains("remove it"));
    ImportCheckpoint::remove(&path).unwrap();
    ImportCheckpoint::remove(&path).unwrap();
}
