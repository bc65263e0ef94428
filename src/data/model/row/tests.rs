//! Tests of rows against a model that maps each column to its values by timestamp.

use std::collections::BTreeMap;

use proptest::prelude::*;
use quorate_protocol::types::{ActorId, Hlc, WallTime};
use quorate_protocol::version::Dot;

use super::*;
use crate::WriteStamp;

/// An ID without a time, which selects the first microsecond of a millisecond.
const WRITE_ID: WriteId = WriteId::new(u128::MAX << 64);

fn any_column() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop_oneof![Just(0), Just(1), Just(254), Just(255), any::<u8>()], 0..4)
}

/// The items of an in-memory row: the stamp and value for each sort key.
#[derive(Debug, Default)]
struct FakeRow(BTreeMap<Bytes, (WriteStamp, Bytes)>);

impl FakeRow {
    fn cells(&self) -> impl Iterator<Item = Cell> {
        self.0.iter().flat_map(|(sort, (stamp, value))| Cell::read(sort, [(*stamp, value)]))
    }

    fn column(&self, family: &ColumnFamily, name: &[u8]) -> Vec<Cell> {
        let prefix = CellSelection::Column(family.column(name.to_vec().into())).prefix().unwrap();
        self.cells().filter(|cell| cell.sort.starts_with(&prefix)).collect()
    }

    /// Writes a cell as a client would, at the node time `now` in milliseconds.
    fn put(&mut self, family: &ColumnFamily, name: &[u8], time: Option<Timestamp>, now: u64, value: Bytes) {
        let existing = self.column(family, name);
        let sort_key =
            family.sort_key(name.to_vec().into(), time, &existing, WallTime::from_millis(now), WRITE_ID).unwrap();
        for cell in family.excess_cells(&existing, &sort_key) {
            self.0.remove(&cell.sort);
        }
        let stamp = WriteStamp::new(Hlc::ZERO.tick(WallTime::from_millis(now)), Dot::new(ActorId::new(1), now), &value);
        self.0.insert(sort_key, (stamp, value));
    }

    fn row(&self, versions: u16, columns_max: usize, after: Option<&Bytes>) -> (Vec<Cell>, Option<Bytes>) {
        let mut row = RowBuilder::new(versions, columns_max);
        let is_after = |cell: &Cell| after.is_none_or(|after| cell.sort > *after);
        let is_truncated = self.cells().filter(is_after).any(|cell| !row.push(cell));
        row.finish(is_truncated)
    }
}

/// The family, column, timestamp and value of a cell.
type CellSummary = (String, Vec<u8>, u64, Bytes);

fn summarize(cells: Vec<Cell>) -> Vec<CellSummary> {
    let one = |Cell { column, time, value, .. }| (column.family, column.name.to_vec(), time.0, value);
    cells.into_iter().map(one).collect()
}

proptest! {
    /// Compares full and paged reads with the model.
    #[test]
    fn row_returns_the_newest_versions_of_each_column_in_order(
        puts in prop::collection::vec((0..3_usize, any_column(), prop::option::of(0..30_u64), "[xyz]"), 0..40),
        wanted in 1..3_u16,
        columns_max in 1..5_usize,
    ) {
        let families = [("a", 1), ("a-", 2), ("b", 3)].map(|(name, kept)| ColumnFamily::new(name, kept).unwrap());
        let (mut items, mut model) = (FakeRow::default(), BTreeMap::<(String, Vec<u8>), BTreeMap<u64, Bytes>>::new());
        for (at, (family, name, time, value)) in puts.into_iter().enumerate() {
            let (family, now, value) = (&families[family], 10 + at as u64, Bytes::from(value));
            let time = time.filter(|_| family.versions() > 1);
            items.put(family, &name, time.map(Timestamp), now, value.clone());
            let key = (family.name().to_owned(), name);
            let column = model.entry(key.clone()).or_default();
            let newest = column.last_key_value().map_or(0, |(newest, _)| newest + 1);
            match family.versions() {
                1 => *column = BTreeMap::from([(now * 1_000, value)]),
                _ => drop(column.insert(time.unwrap_or(newest.max(now * 1_000)), value)),
            }
            // A cell with an old explicit timestamp may remain until the next write to its column.
            prop_assert!(items.column(family, &key.1).len() <= usize::from(family.versions()) + 1);
        }
        let expected: Vec<CellSummary> = model.iter().flat_map(|((family, name), column)| {
            let kept = families.iter().find(|known| known.name() == family).unwrap().versions();
            let newest = column.iter().rev().take(usize::from(wanted.min(kept)));
            newest.map(|(time, value)| (family.clone(), name.clone(), *time, value.clone())).collect::<Vec<_>>()
        }).collect();
        let (all, next) = items.row(wanted, usize::MAX, None);
        prop_assert_eq!(next, None);
        let (mut paged, mut after) = (Vec::new(), None);
        loop {
            let (cells, next) = items.row(wanted, columns_max, after.as_ref());
            paged.extend(summarize(cells));
            after = next;
            if after.is_none() {
                break;
            }
        }
        prop_assert_eq!(&paged, &expected);
        prop_assert_eq!(summarize(all), expected);
    }
}

#[test]
fn concurrent_writers_behind_the_newest_cell_rarely_share_a_timestamp() {
    let family = ColumnFamily::new("f", 3).unwrap();
    let mut row = FakeRow::default();
    row.put(&family, b"c", None, 10, "newest".into());
    let existing = row.column(&family, b"c");
    let write_id = |caller| WriteId::of_caller(caller, WRITE_ID.sequence());
    let sort_key = |id| family.sort_key("c".into(), None, &existing, WallTime::default(), write_id(id)).unwrap();
    assert!((0..1_000).all(|id| sort_key(id) < existing[0].sort));
    assert_eq!((1..=1_000).filter(|id| sort_key(*id) == sort_key(0)).count(), 1);
}

#[test]
fn cell_sort_keys_round_trip_and_invalid_input_is_rejected() {
    let family = ColumnFamily::new("f", 2).unwrap();
    let sort_key =
        family.sort_key(Bytes::from_static(b"a\0b"), Some(Timestamp(7)), &[], WallTime::default(), WRITE_ID).unwrap();
    let column = Column { family: "f".into(), name: Bytes::from_static(b"a\0b") };
    assert_eq!(parse_sort_key(&sort_key), Some((column, Some(Timestamp(7)))));
    for invalid in [&b""[..], b"f", b"f\0", b"f\0a", b"f\0a\0\x01", b"F\0a\0\0", b"f\0a\0\0short", b"\0a\0\0", b"vbob"]
    {
        assert_eq!(parse_sort_key(invalid), None, "{}", invalid.escape_ascii());
    }
    let single = ColumnFamily::new("f", 1).unwrap();
    let long = Bytes::from(vec![b'x'; SORT_KEY_BYTES_MAX - 4]);
    assert_eq!(
        single.sort_key(long.clone(), None, &[], WallTime::default(), WRITE_ID).unwrap().len(),
        SORT_KEY_BYTES_MAX
    );
    assert_eq!(
        family.sort_key(long, None, &[], WallTime::default(), WRITE_ID),
        Err(CellError::KeyTooLong(SORT_KEY_BYTES_MAX + 8))
    );
    assert_eq!(
        single.sort_key("a".into(), Some(Timestamp(7)), &[], WallTime::default(), WRITE_ID),
        Err(CellError::TimestampNotAllowed)
    );
    assert_eq!(ColumnFamily::new("f", 0), Err(CellError::InvalidVersions(0)));
    for name in ["", "F", "a:b", &"f".repeat(65)] {
        assert!(matches!(ColumnFamily::new(name, 1), Err(CellError::InvalidFamily(_))), "{name}");
    }
}

#[test]
fn timestamp_parses_from_microseconds_and_rfc_3339() {
    for text in ["1764064804000000", "2026-11-25T10:00:04Z", "2026-11-25 10:00:04"] {
        let time: Timestamp = text.parse().unwrap();
        assert_eq!(time.to_string().parse::<Timestamp>().unwrap(), time);
    }
    assert!("yesterday".parse::<Timestamp>().unwrap_err().to_string().contains("microseconds since 1970"));
}

/// Of three consecutive writes, the last is the newest even if the clock stops or goes backward.
#[test]
fn last_write_is_newest_even_if_clocks_go_backward() {
    let (family, mut items) = (ColumnFamily::new("f", 2).unwrap(), FakeRow::default());
    for (now, value) in [(9, "first"), (5, "second"), (5, "third")] {
        items.put(&family, b"q", None, now, value.into());
    }
    let values: Vec<Bytes> = items.row(2, 1, None).0.into_iter().map(|cell| cell.value).collect();
    assert_eq!(values, ["third", "second"]);
}

#[test]
fn cells_with_equal_timestamps_are_the_same_after_a_restore() {
    for kept in [1, 2] {
        let family = ColumnFamily::new("f", kept).unwrap();
        assert_restore_keeps_cells(
            &family.sort_key("c".into(), None, &[], WallTime::default(), WRITE_ID).unwrap(),
            kept,
        );
    }
}

fn assert_restore_keeps_cells(sort: &Bytes, count: u16) {
    let (one, other) = (Bytes::from("one"), Bytes::from("other"));
    for siblings in [[(&one, None), (&other, None)], [(&one, None), (&one, Some(WallTime::from_millis(9)))]] {
        let read = |actors: [u64; 2]| {
            let versions = siblings.into_iter().zip(actors).map(|((value, expires_at), actor)| {
                let stamp = WriteStamp::new(Hlc::from_bits(1), Dot::new(ActorId::new(actor), 1), value);
                StampedValue { stamp, expires_at, is_restored: false, value }
            });
            Cell::read(sort, versions)
        };
        assert_eq!(read([1, 2]), read([4, 3]));
        assert_eq!(read([1, 2]).len(), usize::from(count));
    }
}
