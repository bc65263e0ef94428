//! Tests of layout encoding, validation and merging.

use proptest::prelude::*;

use super::super::tests::{parameters, roster};
use super::*;

fn first_record() -> LayoutRecord {
    Layout::initial(&roster(&[(1, 1), (2, 0), (1, 2)]), parameters(2, 2)).unwrap().record
}

/// Returns a second layout that sets every field that a first layout leaves empty.
fn second_record() -> LayoutRecord {
    let first = Layout::from(first_record());
    LayoutRecord {
        number: 2,
        parent: first.id(),
        leaving: vec![NodeId::new(5)],
        paused: true,
        author: "alice".to_owned(),
        ..first.record
    }
}

fn error_after(change: impl FnOnce(&mut LayoutRecord)) -> String {
    let mut layout_record = second_record();
    change(&mut layout_record);
    Layout::from_record(&layout_record.to_record(layout_record.id())).unwrap_err().to_string()
}

#[test]
fn layout_round_trips() {
    for layout_record in [first_record(), second_record()] {
        let layout = Layout::from(layout_record);
        assert_eq!(Layout::from_record(&layout.to_record()).unwrap(), layout);
    }
}

#[test]
fn golden_bytes_pin_the_record() {
    let hex = |layout_record: LayoutRecord| {
        let digits = layout_record.to_record(layout_record.id()).into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
        digits.map(|digit| char::from_digit(u32::from(digit), 16).unwrap()).collect::<String>()
    };
    assert_eq!(hex(first_record()), GOLDEN_FIRST);
    assert_eq!(hex(second_record()), GOLDEN_SECOND);
}

#[test]
fn layout_id_covers_every_field_except_the_author() {
    let others: [fn(&mut LayoutRecord); 8] = [
        |layout_record| layout_record.number = 3,
        |layout_record| layout_record.parent = LayoutId::new(1, 9),
        |layout_record| layout_record.paused = false,
        |layout_record| layout_record.leaving.clear(),
        |layout_record| layout_record.leaving.push(NodeId::new(6)),
        |layout_record| layout_record.nodes[1].weight = 9,
        |layout_record| layout_record.nodes[1].zone = "z3".to_owned(),
        |layout_record| layout_record.owners.swap(0, 1),
    ];
    let ids = others.map(|change| {
        let mut layout_record = second_record();
        change(&mut layout_record);
        layout_record.id()
    });
    for (at, id) in ids.iter().enumerate() {
        assert!(*id != second_record().id() && !ids[..at].contains(id), "change {at}");
    }
    assert_eq!(LayoutRecord { author: "bob".to_owned(), ..second_record() }.id(), second_record().id());
}

/// A part of the expected error message, and the change that makes the layout invalid.
type RejectionCase = (&'static str, fn(&mut LayoutRecord));

#[test]
fn invalid_layout_is_rejected_with_the_reason() {
    let cases: [RejectionCase; 13] = [
        ("partition count 3", |layout_record| layout_record.parameters.partitions = 3),
        ("replication factor 0", |layout_record| layout_record.parameters.replicas = 0),
        ("cannot come after", |layout_record| layout_record.parent = LayoutId::new(2, 0)),
        ("cannot come after", |layout_record| (layout_record.number, layout_record.parent) = (1, LayoutId::default())),
        ("0 owning", |layout_record| layout_record.nodes.clear()),
        ("out of order", |layout_record| layout_record.nodes.swap(0, 1)),
        ("outside its limits", |layout_record| layout_record.nodes[0].weight = 0),
        ("outside its limits", |layout_record| layout_record.nodes[0].zone = "z".repeat(65)),
        ("also listed as owners", |layout_record| layout_record.leaving = vec![layout_record.nodes[0].node]),
        ("65 bytes", |layout_record| layout_record.author = "a".repeat(65)),
        ("owner list has length 7", |layout_record| layout_record.owners.truncate(7)),
        ("partition 3 has", |layout_record| layout_record.owners[6] = layout_record.owners[7]),
        ("partition 3 has", |layout_record| layout_record.owners[6] = 3),
    ];
    for (expected, change) in cases {
        let refused = error_after(change);
        assert!(refused.contains(expected), "expected {expected:?} in {refused:?}");
    }
    let corrupt = second_record().to_record(first_record().id());
    assert!(matches!(Layout::from_record(&corrupt), Err(LayoutError::Corrupt { .. })));
    assert_eq!(Layout::from_record(&[3, 0]), Err(LayoutError::Format(3)));
    assert_eq!(Layout::from_record(&[]), Err(LayoutError::Malformed));
}

#[test]
fn resolve_accepts_only_a_record_that_matches_its_message() {
    let roster = roster(&[(1, 1), (2, 0), (1, 2)]);
    let (first, parameters) = (Layout::from(first_record()), parameters(2, 2));
    assert_eq!(Layout::resolve(first.id(), &first.to_record(), &roster, parameters).unwrap(), first);
    // A valid layout is accepted even if the planner would never produce it.
    let mut layout_record = first_record();
    layout_record.owners = [0, 1].repeat(4);
    let other = Layout::from(layout_record);
    assert_eq!(Layout::resolve(other.id(), &other.to_record(), &roster, parameters).unwrap(), other);
    let refused =
        |record: &[u8], roster, parameters| Layout::resolve(other.id(), record, roster, parameters).unwrap_err();
    assert!(matches!(refused(&[], &roster, parameters), LayoutError::Malformed));
    assert!(matches!(refused(&first.to_record(), &roster, parameters), LayoutError::UnexpectedLayout { .. }));
    let reseeded = RingParameters { hash_seed: 1, ..parameters };
    assert!(matches!(refused(&other.to_record(), &roster, reseeded), LayoutError::UnexpectedLayout { .. }));
    let two = Roster::new(roster.members()[..2].to_vec()).unwrap();
    assert!(matches!(refused(&other.to_record(), &two, parameters), LayoutError::NotMember(_)));
}

#[test]
fn pause_resume_and_undo_each_create_a_successor_layout() {
    let first = Layout::from(first_record());
    let layout_nodes = first.layout_nodes()[..2].to_vec();
    let removal = first.nodes()[2];
    let change = first.next(layout_nodes.clone(), vec![removal], "alice").unwrap();
    assert_eq!((change.id().major(), change.record.parent, change.author()), (2, first.id(), "alice"));
    assert_eq!((change.layout_nodes(), change.leaving()), (&layout_nodes[..], &[removal][..]));
    let paused = change.with_pause(true, "bob").unwrap();
    let resumed = paused.with_pause(false, "bob").unwrap();
    assert!(paused.is_paused() && !resumed.is_paused() && resumed.is_child_of(paused.id()));
    let undone = resumed.revert_to(&first, "bob").unwrap();
    assert_eq!((undone.id().major(), undone.leaving()), (5, &[][..]));
    for at in first.partitions() {
        assert_eq!(change.owner_indices(at), resumed.owner_indices(at));
        assert_eq!(undone.owner_indices(at), first.owner_indices(at));
    }
    for layout in [change, paused, resumed, undone] {
        assert_eq!(Layout::from_record(&layout.to_record()), Ok(layout));
    }
    // A node cannot be both an owner and leaving.
    assert_eq!(first.next(first.layout_nodes().to_vec(), vec![removal], ""), Err(LayoutError::Leaving));
    assert_eq!(first.next(Vec::new(), Vec::new(), ""), Err(LayoutError::Nodes { owning: 0, leaving: 0 }));
}

/// Generates concurrent layouts, including ones that differ only in their author.
fn any_layout() -> impl Strategy<Value = Layout> {
    (1_u32..3, any::<bool>(), "[ab]").prop_map(|(number, paused, author)| {
        let parent = LayoutId::new(number, 0);
        Layout::from(LayoutRecord { number: number + 1, parent, paused, author, ..second_record() })
    })
}

proptest! {
    #[test]
    fn layouts_join_as_a_semilattice(a in any_layout(), b in any_layout(), c in any_layout()) {
        let join = |a: &Layout, b: &Layout| a.clone().join(b.clone());
        prop_assert_eq!(join(&a, &a), a.clone());
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(join(&a, &b).id(), a.id().max(b.id()));
    }

    #[test]
    fn mutated_or_truncated_record_never_decodes_to_another_layout(
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        cut in any::<prop::sample::Index>(),
    ) {
        let record = second_record().to_record(second_record().id());
        let mut changed = record.clone();
        changed[at.index(record.len())] = byte;
        // The author's name is not in the hash.
        if let Ok(layout) = Layout::from_record(&changed) {
            prop_assert_eq!(layout.id(), second_record().id());
        }
        prop_assert!(Layout::from_record(&record[..cut.index(record.len())]).is_err());
    }
}

const GOLDEN_FIRST: &str = concat!(
    "02e0d6c9faeffeede6dae1fefabcaeaee2e3c20201000004022a0301027a3101f03d0002",
    "df7b027a3201080001010201000201000000000000"
);
const GOLDEN_SECOND: &str = concat!(
    "028ae495e9c48ec5bfb196e998a3cfc8cce8d8030201e0d6c9faeffeede6dae1fefabcaeaee2e3c20204022a0301027a3101f03d0002df7b",
    "027a320108000101020100020101050105616c696365000000"
);
