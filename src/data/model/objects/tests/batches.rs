//! Deletes of many versions of one object.

use quorate_protocol::register::Change;
use quorate_protocol::types::Hlc;

use super::races::{REQUESTS_MAX, SIZE};
use super::undecodable::{MALFORMED, overwrite};
use super::versions::noncurrent_rule;
use super::*;
use crate::item_store::Attempt;
use crate::objects::versions::head::PendingChange;
use crate::objects::versions::rows::row_address;

impl Fixture {
    /// Deletes versions of the object `a` as `DeleteObjects` does.
    pub(super) async fn destroy_all(&self, ids: &[VersionId], attempt: Option<Attempt>) -> TestResult<Vec<Deletion>> {
        let name = object_name("a");
        let path = ObjectPath::new(&self.bucket, &name);
        let request = attempt.map(|attempt| Invocation::new("key", b"request", attempt));
        let delete = |(position, &id): (u16, _)| VersionDelete {
            id,
            invocation: request.map(|request| request.scoped(&position.to_be_bytes())),
        };
        let deletes: Vec<_> = (0..).zip(ids).map(delete).collect();
        let mut deletions = Vec::new();
        for batch in deletes.chunks(REMOVALS_MAX) {
            for (delete, deletion) in batch.iter().zip(self.objects.delete_versions(path, batch).await?) {
                let objects = self.objects.clone().with_invocation(delete.invocation);
                deletions.push(match deletion {
                    Some(deletion) => deletion,
                    None => objects.delete_version(path, delete.id, ALWAYS).await?,
                });
            }
        }
        Ok(deletions)
    }

    /// Applies one batch of conditional deletes of the object `a`. Returns whether the condition of each has held.
    async fn destroy_matching(&self, deletes: &[ConditionalDelete]) -> TestResult<Vec<bool>> {
        let name = object_name("a");
        let path = ObjectPath::new(&self.bucket, &name);
        let results = self.objects.delete_versions_if(path, deletes).await?;
        let mut outcomes = Vec::new();
        for (ConditionalDelete { version, condition }, result) in deletes.iter().zip(results) {
            let objects = self.objects.clone().with_invocation(version.invocation);
            let result = match result {
                Some(result) => result,
                None => objects.delete_version(path, version.id, condition).await,
            };
            outcomes.push(match result {
                Err(ObjectError::ConditionFailed(_) | ObjectError::NoSuchObject(..)) => false,
                result => result.map(|_| true)?,
            });
        }
        Ok(outcomes)
    }

    /// Returns a versioned bucket whose object `a` has `count` versions of `size` bytes, and their IDs from the oldest.
    fn with_versions(count: usize, size: usize) -> (Self, Vec<VersionId>) {
        let fixture = Self::versioned();
        let ids = (0..count).map(|seed| fixture.add(size, seed)).collect();
        (fixture, ids)
    }

    fn add_link(&self) {
        self.memory.set_link(Self::with_link(0).memory.set_link(None));
    }

    fn stored_head(&self) -> quorate_protocol::version::Version {
        let address = manifest_address(ObjectPath::new(&self.bucket, &object_name("a")));
        poll_once(self.objects.read(address)).unwrap().versions.remove(0)
    }
}

/// Returns a delete for each entry: the position of a version in `ids`, and the seed that the current one must have.
fn conditional(ids: &[VersionId], entries: &[(usize, usize)], attempt: Attempt) -> Vec<ConditionalDelete> {
    let request = Invocation::new("key", b"request", attempt);
    let delete = |(position, &(index, seed)): (u8, &(usize, usize))| ConditionalDelete {
        version: VersionDelete { id: ids[index], invocation: Some(request.scoped(&[position])) },
        condition: ObjectCondition::ETag(seed.to_string()),
    };
    (0..).zip(entries).map(delete).collect()
}

proptest! {
    #[test]
    fn conditional_batch_has_the_results_of_single_deletes_in_order(
        entries in prop::collection::vec((0..4_usize, 0..4_usize), 2..12),
    ) {
        let (fixture, ids) = Fixture::with_versions(4, 9);
        let mut remaining = vec![0, 1, 2, 3];
        let mut expected = Vec::new();
        for (index, seed) in &entries {
            let holds = remaining.last() == Some(seed);
            remaining.retain(|other| !holds || other != index);
            expected.push(holds);
        }
        let outcomes = poll_once(fixture.destroy_matching(&conditional(&ids, &entries, Attempt::First))).unwrap();
        prop_assert_eq!(outcomes, expected);
        prop_assert_eq!(fixture.ids(), remaining.iter().rev().map(|index| ids[*index]).collect::<Vec<_>>());
    }
}

/// Each entry names the ETag of its own version. In the order from the oldest, only the last condition holds.
#[test]
fn conditional_batch_takes_few_round_trips_whether_its_conditions_hold_or_fail() {
    for (is_newest_first, remaining) in [(true, 0), (false, REMOVALS_MAX - 1)] {
        let (fixture, ids) = Fixture::with_versions(REMOVALS_MAX, 9);
        let mut entries: Vec<_> = (0..REMOVALS_MAX).map(|index| (index, index)).collect();
        if is_newest_first {
            entries.reverse();
        }
        fixture.memory.set_disputed(false);
        let deletes = conditional(&ids, &entries, Attempt::First);
        let round_trips = fixture.linked_round_trips(fixture.destroy_matching(&deletes));
        assert!(round_trips <= 24, "{round_trips}");
        assert_eq!(fixture.ids().len(), remaining);
    }
}

#[test]
fn conditional_batch_spares_its_versions_if_a_put_comes_first() {
    for requests in 0..=2 * REQUESTS_MAX {
        let (fixture, ids) = Fixture::with_versions(3, 9);
        let deletes = conditional(&ids, &[(0, 2), (1, 2)], Attempt::First);
        let mut batch = Box::pin(fixture.destroy_matching(&deletes));
        fixture.memory.stall_after(Some(requests));
        let early = batch.as_mut().now_or_never();
        fixture.memory.stall_after(None);
        let was_first = fixture.ids().len() == 1;
        fixture.other_node().add(9, 7);
        assert_eq!(early.unwrap_or_else(|| poll_once(batch)).unwrap(), [was_first; 2], "{requests}");
        assert_eq!(fixture.ids().len(), if was_first { 2 } else { 4 }, "{requests}");
    }
}

/// The first entry fails. Its condition would hold once the others are applied.
#[test]
fn attempts_of_a_conditional_batch_apply_it_once_whichever_way_each_takes() {
    for [is_earlier_old, is_later_old] in [[false, false], [false, true], [true, false], [true, true]] {
        for (earlier, later) in [(Attempt::First, Attempt::Repeat), (Attempt::Repeat, Attempt::First)] {
            let (fixture, ids) = Fixture::with_versions(4, 9);
            let run = |attempt, has_old_formats| {
                fixture.memory.set_old_formats(has_old_formats);
                poll_once(fixture.destroy_matching(&conditional(&ids, &[(0, 1), (3, 3), (2, 2)], attempt)))
            };
            assert_eq!(run(earlier, is_earlier_old).unwrap(), [false, true, true]);
            let outcomes = run(later, is_later_old);
            // A first attempt that fails a condition leaves no receipt, so its repeat may evaluate that again.
            if earlier == Attempt::First && is_earlier_old {
                assert_eq!(outcomes.unwrap(), [true; 3]);
                assert_eq!(fixture.ids(), [ids[1]]);
                continue;
            }
            assert!(later == Attempt::First || outcomes.unwrap() == [false, true, true]);
            assert_eq!(fixture.ids(), [ids[1], ids[0]], "{is_earlier_old} {is_later_old} {earlier:?}");
        }
    }
}

#[test]
fn batch_would_free_space_if_any_entry_can_be_applied() {
    let (fixture, ids) = Fixture::with_versions(3, 9);
    poll_once(fixture.destroy(ids[0])).unwrap();
    let name = object_name("a");
    let path = ObjectPath::new(&fixture.bucket, &name);
    for (entries, expected) in [([(0, 2), (1, 2)], true), ([(0, 2), (1, 1)], false)] {
        let deletes = conditional(&ids, &entries, Attempt::Repeat);
        assert_eq!(poll_once(fixture.objects.would_delete_any(path, &deletes)).unwrap(), expected);
    }
}

#[test]
fn many_versions_are_deleted_in_few_round_trips_in_either_order() {
    for is_newest_first in [false, true] {
        let (fixture, mut ids) = Fixture::with_versions(4 * REMOVALS_MAX, 9);
        if is_newest_first {
            ids.reverse();
        }
        // Each disputed row of the search for the next current version would need a get.
        fixture.memory.set_disputed(false);
        fixture.add_link();
        let round_trips = fixture.round_trips(fixture.destroy_all(&ids, None));
        assert!(round_trips <= 4 * 12, "{round_trips}");
        fixture.memory.set_link(None);
        assert_eq!(fixture.ids(), []);
        fixture.purge();
    }
}

#[test]
fn batch_reports_each_entry_and_promotes_the_newest_remaining_version() {
    let (fixture, ids) = Fixture::with_versions(4, SIZE);
    let marker = poll_once(fixture.add_marker());
    fixture.memory.fill_disk();
    let deletions = poll_once(fixture.destroy_all(&[ids[3], marker, VersionId::NULL, ids[0], ids[2]], None)).unwrap();
    let removed = Deletion::Removed;
    assert_eq!(deletions, [removed, Deletion::Marker(marker), Deletion::Absent, removed, removed]);
    assert!(fixture.get("a").unwrap() == bytes(SIZE, 1));
    assert_eq!((fixture.ids(), fixture.collect_all()), (vec![ids[1]], 1));
    assert_eq!(fixture.stored_head().value[0], record::FORMAT, "older clients can read a settled head");
    fixture.purge();
}

#[test]
fn batch_that_dies_at_any_step_is_atomic_and_leaves_nothing() {
    for (oldest, requests) in (0..2).flat_map(|oldest| (0..=2 * REQUESTS_MAX).map(move |requests| (oldest, requests))) {
        let (fixture, ids) = Fixture::with_versions(4, SIZE);
        let before = fixture.contents();
        fixture.memory.stall_after(Some(requests));
        let has_ended = fixture.destroy_all(&ids[oldest..], None).now_or_never().is_some();
        fixture.memory.stall_after(None);
        assert!(has_ended || requests < 2 * REQUESTS_MAX);
        let chunks = fixture.collect_all();
        let after = fixture.contents();
        assert!((after == before || after == before[4 - oldest..]) && chunks == after.len(), "{oldest} {requests}");
        fixture.add(9, 0);
        assert!(fixture.contents()[1..] == after, "{oldest} {requests}");
        fixture.purge();
    }
}

#[test]
fn old_format_level_gets_no_new_head_and_a_retry_passes_deleted_versions_at_once() {
    let (fixture, ids) = Fixture::with_versions(REMOVALS_MAX + 1, 9);
    fixture.memory.set_old_formats(true);
    let ids = &ids[..REMOVALS_MAX];
    {
        let mut first = Box::pin(fixture.destroy_all(ids, Some(Attempt::First)));
        while fixture.memory.count(quorate_protocol::types::VERSIONS_TABLE) != 2 {
            fixture.memory.stall_after(Some(1));
            assert!(first.as_mut().now_or_never().is_none());
            fixture.memory.stall_after(None);
            assert_eq!(fixture.stored_head().value[0], record::FORMAT);
        }
    }
    fixture.add_link();
    let round_trips = fixture.round_trips(fixture.destroy_all(ids, Some(Attempt::Repeat)));
    fixture.memory.set_link(None);
    assert!(round_trips < 30 && fixture.ids().len() == 1, "{round_trips}");
}

#[test]
fn late_attempt_spares_restored_versions_whichever_way_each_attempt_takes() {
    for [is_retry_old, is_first_old] in [[false, false], [false, true], [true, false], [true, true]] {
        let fixture = Fixture::versioned();
        let ids = [(); 2].map(|()| poll_once(fixture.add_marker()));
        let current = fixture.add(9, 0);
        fixture.memory.set_old_formats(is_retry_old);
        poll_once(fixture.destroy_all(&ids, Some(Attempt::Repeat))).unwrap();
        assert_eq!(fixture.ids(), [current]);
        for id in ids {
            let path = ObjectPath { bucket: &fixture.bucket, name: &object_name("a") };
            poll_once(fixture.objects.restore_marker(path, id, ALWAYS, Hlc::from_bits(9))).unwrap();
        }
        fixture.memory.set_old_formats(is_first_old);
        drop(poll_once(fixture.destroy_all(&ids, Some(Attempt::First))));
        assert_eq!(fixture.ids().len(), 3, "{is_retry_old} {is_first_old}");
    }
}

#[test]
fn batch_that_loses_every_race_leaves_its_versions_to_single_deletes() {
    let (fixture, ids) = Fixture::with_versions(3, 9);
    let writer = fixture.other_node();
    let name = object_name("a");
    let deletes = [ids[0], ids[1]].map(|id| VersionDelete { id, invocation: None });
    let mut batch = Box::pin(fixture.objects.delete_versions(ObjectPath::new(&fixture.bucket, &name), &deletes));
    let deletions = loop {
        fixture.memory.stall_after(Some(1));
        if let Some(deletions) = batch.as_mut().now_or_never() {
            break deletions.unwrap();
        }
        fixture.memory.stall_after(None);
        writer.add(9, 0);
    };
    assert_eq!(deletions, [None, None]);
}

#[test]
fn undecodable_row_fails_only_the_delete_that_would_promote_it() {
    let (fixture, ids) = Fixture::with_versions(4, 9);
    overwrite(&fixture, row_address(ObjectPath::new(&fixture.bucket, &object_name("a")), ids[1]), MALFORMED);
    let result = poll_once(fixture.destroy_all(&[ids[2], ids[3]], None));
    assert!(matches!(result, Err(ObjectError::UndecodableVersion(id, _)) if id == ids[1]));
    assert_eq!(fixture.ids(), [ids[3], ids[0]]);
    poll_once(fixture.destroy_all(&[ids[1], ids[3]], None)).unwrap();
    assert_eq!(fixture.ids(), [ids[0]]);
}

#[test]
fn lifecycle_pass_deletes_versions_in_batches_if_the_format_is_enabled() {
    for has_old_formats in [false, true] {
        let (fixture, ids) = Fixture::with_versions(200, 9);
        fixture.set_rules(&[noncurrent_rule(1, Some(2))]);
        fixture.memory.advance(2 * DAY);
        fixture.memory.set_old_formats(has_old_formats);
        fixture.add_link();
        let round_trips = fixture.round_trips(fixture.pass(&mut LifecycleCursor::default()).map(|(expired, _)| {
            assert_eq!(expired, 197);
            Ok(())
        }));
        assert_eq!(round_trips > 197, has_old_formats, "{round_trips}");
        fixture.memory.set_link(None);
        assert_eq!(fixture.ids(), [ids[199], ids[198], ids[197]]);
    }
}

#[test]
fn head_with_many_removals_has_its_own_format_and_a_limit() {
    let (fixture, _) = Fixture::with_versions(1, 9);
    let item = |value: Bytes| quorate_protocol::version::Version { value, ..fixture.stored_head() };
    let head = |ids: &[u64]| {
        let ids = ids.iter().map(|id| format!("{id:016x}").parse().unwrap()).collect();
        Head { is_versioned: true, current: None, pending: Some(PendingChange::RemoveMany(ids)), edits: 7 }
    };
    let encode = |head: Head| match head.rewrite() {
        Change::Put { value, .. } => value,
        change => panic!("{change:?}"),
    };
    let golden = Bytes::from_static(&[2, 2, 0, 2, 1, 2, 2, 5, 9, 7]);
    assert_eq!(encode(head(&[5, 9])), golden);
    assert_eq!(Head::decode(&item(golden.clone())), Ok(head(&[5, 9])));
    assert!(Head::decode(&item([&[record::FORMAT], &golden[1..]].concat().into())).is_err());
    for ids in [&[][..], &[5], &[9, 5], &[5, 5], &Vec::from_iter(1..=REMOVALS_MAX as u64 + 1)] {
        assert!(Head::decode(&item(encode(head(ids)))).is_err(), "{ids:?}");
    }
}
