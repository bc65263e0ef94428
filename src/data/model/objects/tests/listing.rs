//! Tests of object listings.

use quorate_protocol::register::{Change, Condition};

use super::*;
use crate::objects::versions::rows::row_address;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Live,
    Deleted,
    Marker,
    Undecodable,
}

fn marker() -> Change {
    Head::default().add(None, None)
}

fn store(fixture: &Fixture, name: &str, state: State) {
    let address = manifest_address(ObjectPath::new(&fixture.bucket, &object_name(name)));
    match state {
        State::Undecodable => poll_once(fixture.objects.create_register(address.clone(), "garbage".into())).unwrap(),
        State::Marker => drop(poll_once(fixture.objects.write_if(address.clone(), Condition::None, marker())).unwrap()),
        State::Live | State::Deleted => drop(fixture.put(name, &bytes(1, 1)).unwrap()),
    }
    if state == State::Deleted {
        poll_once(fixture.objects.delete_register(address)).unwrap();
    }
}

/// Returns the names and common prefixes of each page, and checks that all pages but the last are full.
fn pages(fixture: &Fixture, mut options: ListOptions) -> Vec<Vec<String>> {
    let mut pages = Vec::new();
    loop {
        let page = poll_once(fixture.objects.list(&fixture.bucket, &options)).unwrap();
        let mut names: Vec<_> = page.objects.into_iter().map(|info| info.name).chain(page.common_prefixes).collect();
        assert!(names.len() == options.limit || names.len() < options.limit && page.next.is_none());
        names.sort();
        // Every other page continues from the last returned name, as older S3 clients do.
        let last = names.last().filter(|_| pages.len() % 2 == 0).cloned();
        pages.push(names);
        let Some(next) = page.next else { return pages };
        options.after = last.unwrap_or(next);
    }
}

fn directories() -> ListOptions {
    ListOptions { delimiter: "/".to_owned(), limit: 1_000, ..ListOptions::default() }
}

proptest! {
    #[test]
    fn listing_has_exactly_the_live_objects_and_their_prefixes(
        names in prop::collection::btree_map(
            "[ab/\u{fc}]{1,5}",
            prop_oneof![
                2 => Just(State::Live), 3 => Just(State::Deleted), 2 => Just(State::Marker),
                1 => Just(State::Undecodable),
            ],
            0..60,
        ),
        prefix in "[ab/]{0,2}",
        delimiter in prop_oneof![Just(""), Just("/"), Just("b/")],
        limit in prop_oneof![1..5_usize, Just(1_000)],
        rows in prop_oneof![1..3_usize, Just(1_000)],
    ) {
        let (fixture, mut expected) = (Fixture::new(), BTreeSet::new());
        fixture.memory.limit_pages(rows);
        for (name, state) in &names {
            store(&fixture, name, *state);
            if let Some(rest) = name.strip_prefix(&prefix).filter(|_| *state == State::Live) {
                let group = rest.split_once(delimiter).filter(|_| !delimiter.is_empty());
                expected.insert(group.map_or(name.clone(), |(group, _)| format!("{prefix}{group}{delimiter}")));
            }
        }
        let options = ListOptions { prefix, delimiter: delimiter.to_owned(), after: String::new(), limit };
        prop_assert_eq!(pages(&fixture, options).concat(), Vec::from_iter(expected));
    }
}

#[test]
fn page_of_directories_takes_one_range_read() {
    let fixture = Fixture::new();
    (0..200).for_each(|n| store(&fixture, &format!("{}/{n}", n % 50), State::Live));
    let page = poll_once(fixture.objects.list(&fixture.bucket, &ListOptions { limit: 50, ..directories() })).unwrap();
    assert_eq!((page.common_prefixes.len(), page.next, fixture.memory.take_range_reads()), (50, None, 1));
}

/// Creates one directory for each element of `sizes`, with that many markers and then that many objects.
fn with_directories(sizes: impl IntoIterator<Item = (usize, usize)>) -> (Fixture, Vec<String>) {
    let fixture = Fixture::new();
    let mut listed = Vec::new();
    for (number, (markers, objects)) in sizes.into_iter().enumerate() {
        let directory = format!("{number:05}/");
        for file in 0..markers + objects {
            store(&fixture, &format!("{directory}{file:04}"), if file < markers { State::Marker } else { State::Live });
        }
        listed.extend((objects > 0).then_some(directory));
    }
    fixture.memory.set_disputed(false);
    (fixture, listed)
}

#[test]
fn listing_behind_many_deleted_directories_takes_few_range_reads() {
    let (fixture, listed) = with_directories(std::iter::repeat_n((1, 0), 10_000).chain([(0, 1)]));
    for limit in [1, 1_000] {
        assert_eq!(pages(&fixture, ListOptions { limit, ..directories() }).concat(), listed);
        let reads = fixture.memory.take_range_reads();
        assert!(reads < 45, "{reads} reads for a limit of {limit}");
    }
}

#[test]
fn large_directories_that_start_with_markers_are_searched_concurrently() {
    let (fixture, listed) = with_directories((0..100).map(|number| (2, if number % 10 == 9 { 0 } else { 200 })));
    fixture.memory.set_link(Fixture::with_link(0).memory.set_link(None));
    let round_trips = fixture.round_trips(async {
        assert_eq!(fixture.objects.list(&fixture.bucket, &directories()).await?.common_prefixes, listed);
        Ok(())
    });
    let rows = fixture.memory.take_range_rows();
    assert!(round_trips <= 10 && rows < 5_000, "{round_trips} round trips, {rows} rows");
}

#[test]
fn searches_of_uneven_directories_find_exactly_those_with_objects() {
    let sizes = (0..150).map(|number| ([1, 0, 3, 40, 1][number % 5], [90, 0, 0, 1, 50, 0, 70][number % 7]));
    let (fixture, listed) = with_directories(sizes);
    for (limit, is_disputed) in [(1_000, false), (7, false), (1_000, true)] {
        fixture.memory.set_disputed(is_disputed);
        assert_eq!(pages(&fixture, ListOptions { limit, ..directories() }).concat(), listed);
    }
}

#[test]
fn version_listing_skips_the_rows_of_directories_and_deleted_directories_in_few_round_trips() {
    let fixture = Fixture::versioned();
    let mut versions = Vec::new();
    let mut prefixes = Vec::new();
    for number in 0..40 {
        let name = format!("{number:02}");
        let ids = [(); 3].map(|()| fixture.put(&name, &bytes(1, 1)).unwrap().version.unwrap());
        versions.extend(ids.into_iter().rev());
        store(&fixture, &format!("{name}~/file"), State::Deleted);
        let file = object_name(&format!("{name}/file"));
        store(&fixture, file.as_str(), State::Marker);
        // They are more than a page of rows, and the listing must decode none of them.
        for id in 1..=260_u64 {
            let address = row_address(ObjectPath::new(&fixture.bucket, &file), format!("{id:016x}").parse().unwrap());
            poll_once(fixture.objects.create_register(address, "garbage".into())).unwrap();
        }
        prefixes.push(format!("{name}/"));
    }
    fixture.memory.set_disputed(false);
    fixture.memory.take_range_rows();
    let round_trips = fixture.linked_round_trips(async {
        let page = fixture.objects.list_versions(&fixture.bucket, &directories(), None).await?;
        assert_eq!(page.versions.iter().map(|version| version.id).collect::<Vec<_>>(), versions);
        assert_eq!(page.common_prefixes, prefixes);
        assert!(page.undecodable.is_empty() && page.next.is_none());
        Ok(())
    });
    let rows = fixture.memory.take_range_rows();
    assert!(round_trips <= 12 && rows < 1_000, "{round_trips} round trips, {rows} rows");
}

#[test]
fn unreadable_item_fails_only_a_page_that_needs_it() {
    let (fixture, listed) = with_directories([(1, 2); 2]);
    fixture.memory.set_disputed(true);
    let list_without = |name| {
        fixture.memory.set_unreadable(Some(manifest_address(ObjectPath::new(&fixture.bucket, &object_name(name)))));
        poll_once(fixture.objects.list(&fixture.bucket, &directories()))
    };
    assert_eq!(list_without("00001/0002").unwrap().common_prefixes, listed);
    assert!(matches!(list_without("00001/0001"), Err(ObjectError::Store(_))));
}

#[test]
fn listing_fetches_all_labels_but_no_inline_content() {
    let fixture = Fixture::new();
    let list = || poll_once(fixture.objects.list(&fixture.bucket, &directories())).unwrap().objects;
    let small: Vec<_> = (0..3).map(|seed| fixture.put(&seed.to_string(), &bytes(8_000, seed)).unwrap()).collect();
    for _ in 0..3 {
        assert_eq!(list(), small);
    }
    assert!(fixture.memory.range_bytes() <= 9 * 512);
    let labels = ObjectLabels::with_content_type(&"x".repeat(3_000));
    let manifest = inline_manifest(labels.clone());
    let address = manifest_address(ObjectPath::new(&fixture.bucket, &object_name("labeled")));
    poll_once(fixture.objects.create_register(address, manifest.encode())).unwrap();
    for _ in 0..3 {
        assert_eq!(list().pop().unwrap().labels, labels);
    }
}

#[test]
fn options_longer_than_any_name_are_accepted() {
    let (fixture, long) = (Fixture::new(), format!("{}/", "a".repeat(70_000)));
    store(&fixture, "b/c", State::Live);
    assert!(pages(&fixture, ListOptions { prefix: long.clone(), ..directories() }).concat().is_empty());
    assert_eq!(pages(&fixture, ListOptions { after: long.clone(), ..directories() }), [["b/"]]);
    assert_eq!(pages(&fixture, ListOptions { delimiter: long, ..directories() }), [["b/c"]]);
}

#[test]
fn undecodable_manifest_is_skipped_and_reported() {
    let fixture = Fixture::new();
    store(&fixture, "a", State::Undecodable);
    let page = poll_once(fixture.objects.list(&fixture.bucket, &directories())).unwrap();
    assert_eq!(page, ObjectListing { undecodable: vec!["a".to_owned()], ..ObjectListing::default() });
    assert_eq!(
        fixture.memory.take_undecodable(),
        [manifest_address(ObjectPath::new(&fixture.bucket, &object_name("a")))]
    );
}

#[test]
fn marker_within_a_directory_omits_it_and_a_full_last_page_has_no_marker() {
    let fixture = Fixture::new();
    fixture.memory.limit_pages(1);
    for (name, state) in [("a/2", State::Live), ("b/1", State::Live), ("c", State::Deleted)] {
        store(&fixture, name, state);
    }
    assert_eq!(pages(&fixture, ListOptions { after: "a/1".to_owned(), limit: 1, ..directories() }), [["b/"]]);
}

#[test]
fn deleted_objects_fail_a_slow_page_instead_of_shortening_it() {
    let fixture = Fixture::new();
    fixture.memory.limit_pages(1);
    (0..100).for_each(|n| store(&fixture, &n.to_string(), State::Deleted));
    store(&fixture, "a", State::Live);
    let options = ListOptions { limit: 1, ..ListOptions::default() };
    assert_eq!(pages(&fixture, options.clone()), [["a"]]);
    fixture.memory.stall_after(Some(10));
    let mut listing = Box::pin(fixture.objects.list(&fixture.bucket, &options));
    assert!(futures_util::FutureExt::now_or_never(&mut listing).is_none());
    fixture.memory.advance(20_000);
    fixture.memory.stall_after(None);
    assert!(matches!(poll_once(listing), Err(ObjectError::Store(_))));
}
