//! Tests of the join laws, using a model that keeps the full causal history.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::types::{ActorId, Address, Expiry, Hlc, WallTime, WriteId};

mod policy_change;
mod purge;
mod updates;

const REPLICAS: usize = 3;

/// One step of a random history of one item.
#[derive(Debug, Clone)]
enum Step {
    /// A client reads a replica and remembers what it saw in one of a few slots.
    Read { replica: usize, slot: usize },
    /// A client writes at a replica with the context in a slot.
    Put { replica: usize, slot: usize, hlc_lag: u64 },
    /// A client writes like `Put`, and keeps the expiry that it has read.
    Update { replica: usize, slot: usize, expiry: u64 },
    /// A client writes with the context returned by its previous write.
    Chain { replica: usize, slot: usize },
    /// A client writes without a context.
    BlindPut { replica: usize },
    /// A replica sets the expiry of its values, where 0 means never. Without `arrival`, it uses format level 4.
    Touch { replica: usize, expiry: u64, arrival: Option<u64> },
    /// A replica turns its expired values into tombstones.
    Expire { replica: usize, cutoff: u64 },
    /// One replica sends its whole item to another.
    Exchange { source: usize, target: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let replica = 0..REPLICAS;
    prop_oneof![
        (replica.clone(), 0..4_usize).prop_map(|(replica, slot)| Step::Read { replica, slot }),
        (replica.clone(), 0..4_usize, 0..40_u64).prop_map(|(replica, slot, hlc_lag)| Step::Put {
            replica,
            slot,
            hlc_lag
        }),
        (replica.clone(), 0..4_usize).prop_map(|(replica, slot)| Step::Chain { replica, slot }),
        replica.clone().prop_map(|replica| Step::BlindPut { replica }),
        (replica.clone(), replica).prop_map(|(source, target)| Step::Exchange { source, target }),
    ]
}

fn step_with_expiry() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => step(),
        2 => (0..REPLICAS, 0..4_u64, prop::option::of(0..3_u64))
            .prop_map(|(replica, expiry, arrival)| Step::Touch { replica, expiry, arrival }),
        2 => (0..REPLICAS, 0..4_usize, 0..4_u64)
            .prop_map(|(replica, slot, expiry)| Step::Update { replica, slot, expiry }),
        1 => (0..REPLICAS, 1..4_u64).prop_map(|(replica, cutoff)| Step::Expire { replica, cutoff }),
    ]
}

/// The full causal history: the dots that each write had seen, and those known to each replica.
#[derive(Default)]
struct History {
    seen: Vec<(Dot, BTreeSet<Dot>)>,
    known: [BTreeSet<Dot>; REPLICAS],
}

impl History {
    /// Returns the dots known to a replica that no known write has replaced.
    fn maximal(&self, replica: usize) -> Vec<Dot> {
        let known = &self.known[replica];
        let replaced = |dot: &Dot| self.seen.iter().any(|(by, seen)| known.contains(by) && seen.contains(dot));
        known.iter().copied().filter(|dot| !replaced(dot)).collect()
    }
}

struct ModelState {
    items: Vec<Siblings>,
    states: Vec<Siblings>,
    history: History,
}

fn version(dot: Dot, hlc: u64) -> Version {
    let write_id = WriteId::new((u128::from(dot.actor().as_u64()) << 64) | u128::from(dot.counter()));
    let value = Bytes::from(format!("{dot}"));
    Version { hlc: Hlc::from_bits(hlc), value, ..Version::sample(dot, write_id) }
}

/// Returns the lifetime of a write that has kept `expiry`.
fn kept(expiry: u64, since: Hlc) -> Lifetime {
    Lifetime { kept_since: Some(since), ..Lifetime::until(Expiry::from_millis(expiry).unwrap()) }
}

/// Returns `version` as written under the opposite of its table's initial policy.
fn flipped(mut version: Version) -> Version {
    version.conflicts.policy_flipped = true;
    version
}

/// Runs a history with timestamps skewed by `hlc_lag`. If `raise` is set, a coordinator raises each timestamp above the
/// versions that it knows.
fn run(steps: &[Step], policy: ConflictPolicy, raise: bool) -> ModelState {
    let mut items = vec![Siblings::default(); REPLICAS];
    let mut states = vec![Siblings::default()];
    let mut history = History::default();
    let mut slots = vec![(CausalContext::default(), BTreeSet::new()); 4];
    let mut chains = slots.clone();
    let mut counters = [0_u64; REPLICAS];
    for (time, step) in (100_u64..).zip(steps) {
        match *step {
            Step::Read { replica, slot } => {
                slots[slot] = (CausalContext::of(&items[replica]), history.known[replica].clone());
            }
            Step::Put { .. } | Step::Update { .. } | Step::BlindPut { .. } | Step::Chain { .. } => {
                let (replica, (seen, mut seen_dots), lag, chain) = match *step {
                    Step::Put { replica, slot, hlc_lag } => (replica, slots[slot].clone(), hlc_lag, None),
                    Step::Update { replica, slot, .. } => (replica, slots[slot].clone(), 0, None),
                    Step::Chain { replica, slot } => (replica, chains[slot].clone(), 0, Some(slot)),
                    Step::BlindPut { replica } => (replica, Default::default(), 0, None),
                    _ => unreachable!(),
                };
                counters[replica] += 1;
                let dot = Dot::new(ActorId::new(replica as u64 + 1), counters[replica]);
                let mut hlc = time - lag.min(time);
                if raise {
                    hlc = hlc.max(items[replica].hlc().max(seen.hlc).to_bits() + 1);
                }
                // A coordinator fetches what its client has seen before it writes.
                if !items[replica].knows_all(&seen) {
                    for other in items.clone() {
                        items[replica].join(&other, policy);
                    }
                    let all: Vec<Dot> = history.known.iter().flatten().copied().collect();
                    history.known[replica].extend(all);
                }
                let mut new = version(dot, hlc);
                if let Step::Update { expiry, .. } = *step {
                    new.lifetime = kept(expiry, seen.lifetime_start());
                }
                items[replica].put(&seen, new, policy);
                history.known[replica].insert(dot);
                history.seen.push((dot, seen_dots.clone()));
                if let Some(slot) = chain {
                    seen_dots.insert(dot);
                    chains[slot] = (seen.after_write(dot, &items[replica]), seen_dots);
                    if items[replica].versions().len() == 1 {
                        chains[slot].1.extend(&history.known[replica]);
                    }
                }
            }
            Step::Touch { replica, expiry, arrival } => {
                let expiry = Expiry::from_millis(expiry).unwrap();
                match arrival.map(WallTime::from_millis) {
                    Some(arrival) => items[replica].touch(arrival, arrival, expiry),
                    None => items[replica].touch_by_count(WallTime::default(), expiry),
                };
            }
            Step::Expire { replica, cutoff } => {
                items[replica].expire(WallTime::from_millis(cutoff));
            }
            Step::Exchange { source, target } => {
                let other = items[source].clone();
                items[target].join(&other, policy);
                let known = history.known[source].clone();
                history.known[target].extend(known);
            }
        }
        states.extend(items.iter().cloned());
    }
    ModelState { items, states, history }
}

fn joined(a: &Siblings, b: &Siblings, policy: ConflictPolicy) -> Siblings {
    let mut out = a.clone();
    out.join(b, policy);
    out
}

fn assert_laws(a: &Siblings, b: &Siblings, c: &Siblings, policy: ConflictPolicy) {
    assert_eq!(joined(a, a, policy), *a, "idempotent");
    assert_eq!(joined(a, b, policy), joined(b, a, policy), "commutative");
    let left = joined(&joined(a, b, policy), c, policy);
    let right = joined(a, &joined(b, c, policy), policy);
    assert_eq!(left, right, "associative");
    assert!(!joined(&left, a, policy).ne(&left), "the join absorbs its inputs");
}

proptest! {
    #[test]
    fn join_is_commutative_associative_and_idempotent(
        steps in prop::collection::vec(step_with_expiry(), 1..90),
        picks in prop::array::uniform3(any::<prop::sample::Index>()),
    ) {
        for policy in [ConflictPolicy::Siblings, ConflictPolicy::LastWriterWins] {
            for raise in [true, false] {
                let model = run(&steps, policy, raise);
                let [a, b, c] = picks.map(|pick| pick.get(&model.states).clone());
                assert_laws(&a, &b, &c, policy);
            }
        }
    }

    #[test]
    fn dominates_holds_exactly_when_join_changes_nothing(
        steps in prop::collection::vec(step_with_expiry(), 1..90),
        picks in prop::array::uniform2(any::<prop::sample::Index>()),
    ) {
        let model = run(&steps, ConflictPolicy::Siblings, true);
        let [a, b] = picks.map(|pick| pick.get(&model.states).clone());
        prop_assert_eq!(a.dominates(&b), joined(&a, &b, ConflictPolicy::Siblings) == a);
    }

    #[test]
    fn siblings_agree_with_the_full_history(steps in prop::collection::vec(step(), 1..80)) {
        let model = run(&steps, ConflictPolicy::Siblings, true);
        for (replica, item) in model.items.iter().enumerate() {
            let stored: Vec<Dot> = item.versions().iter().map(|version| version.dot).collect();
            prop_assert_eq!(stored, model.history.maximal(replica));
        }
    }

    #[test]
    fn last_writer_wins_keeps_one_version_and_never_an_overwritten_one(steps in prop::collection::vec(step(), 1..80)) {
        let model = run(&steps, ConflictPolicy::LastWriterWins, true);
        for (replica, item) in model.items.iter().enumerate() {
            prop_assert!(item.versions().len() <= 1);
            for version in item.versions() {
                let overwrites = |(by, seen): &(Dot, BTreeSet<Dot>)| {
                    model.history.known[replica].contains(by) && seen.contains(&version.dot)
                };
                prop_assert!(!model.history.seen.iter().any(overwrites), "{} was overwritten", version.dot);
            }
        }
    }

    #[test]
    fn record_round_trips_and_is_canonical(steps in prop::collection::vec(step_with_expiry(), 1..40)) {
        for item in run(&steps, ConflictPolicy::Siblings, true).items {
            let record = item.to_record();
            prop_assert_eq!(record.len(), item.record_bytes());
            let back = Siblings::decode(&record).unwrap();
            prop_assert_eq!(&back, &item);
            prop_assert_eq!(back.to_record(), record.clone());
            let item_header = ItemHeader::decode(&ItemHeader::extract(&record).unwrap()).unwrap();
            prop_assert!(item_header.item().same_metadata(&item));
            let with_values = item.versions().iter().filter(|version| !version.value.is_empty());
            prop_assert_eq!(item_header.missing_values(), with_values.map(|version| version.dot).collect::<Vec<_>>());
            let lengths: Vec<usize> = item.versions().iter().map(|version| version.value.len()).collect();
            prop_assert_eq!(ItemHeader::value_lengths(&ItemHeader::extract(&record).unwrap()), Ok(lengths));
            let mut filled = item_header.item().clone();
            filled.fill_values(&item);
            prop_assert_eq!(&filled, &item);
            prop_assert_eq!(
                ItemHeader::decode(&record).is_ok(), item.value_bytes() == 0, "a header must not contain values"
            );
        }
    }

    #[test]
    fn record_decoder_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..300), valid_start in any::<bool>()) {
        let mut bytes = bytes;
        if valid_start {
            let mut front = vec![2, 0, 0, 0, u8::try_from(bytes.len() / 2).unwrap(), 0, 0, 0, 0, 0, 0, 0, 0];
            front.append(&mut bytes);
            bytes = front;
        }
        let bytes = Bytes::from(bytes);
        if let Ok(item) = Siblings::decode(&bytes) {
            prop_assert_eq!(item.to_record(), bytes);
        }
    }

    #[test]
    fn truncated_record_is_rejected(
        steps in prop::collection::vec(step(), 5..40),
        cut in any::<prop::sample::Index>(),
    ) {
        let record = run(&steps, ConflictPolicy::Siblings, true).items[0].to_record();
        let torn = record.slice(..cut.index(record.len()));
        prop_assert!(Siblings::decode(&torn).is_err());
    }
}

fn dot(actor: u64, counter: u64) -> Dot {
    Dot::new(ActorId::new(actor), counter)
}

fn item(vector: &[(u64, u64)], versions: Vec<Version>) -> Siblings {
    let entries = vector.iter().map(|&(a, n)| VectorEntry { dot: dot(a, n), stamp: Hlc::from_bits(2) });
    Siblings::from_parts(VersionVector::from_sorted(entries).unwrap(), versions).unwrap()
}

/// Version y replaced x but has a lower timestamp, and the concurrent z lies between them. No correct coordinator
/// produces such a y, but a peer's old disk might, and replicas must still converge.
#[test]
fn lww_join_is_associative_when_timestamps_contradict_causality() {
    let x = item(&[], vec![version(dot(1, 1), 30)]);
    let y = item(&[(1, 1)], vec![version(dot(2, 1), 10)]);
    let z = item(&[], vec![version(dot(3, 1), 20)]);
    for [a, b, c] in [[&x, &y, &z], [&x, &z, &y], [&y, &x, &z], [&y, &z, &x], [&z, &x, &y], [&z, &y, &x]] {
        assert_laws(a, b, c, ConflictPolicy::LastWriterWins);
    }
}

/// Shows why the join does not collapse duplicate dots. Let d1 and d2 be the same write, and let c replace d1. If d1
/// and d2 are collapsed first, c replaces both. If d2 is joined with c first, d2 survives.
#[test]
fn collapsing_duplicates_in_the_join_would_not_be_associative() {
    let collapse = |mut item: Siblings| {
        if item.versions().len() > 1 && item.versions()[0].origin.write_id == item.versions()[1].origin.write_id {
            let mut vector = item.vector().clone();
            vector.add(item.versions()[1].dot, Hlc::from_bits(2));
            item = Siblings::from_parts(vector, vec![item.versions()[0].clone()]).unwrap();
        }
        item
    };
    let policy = ConflictPolicy::Siblings;
    let one = version(dot(1, 1), 1);
    let two = Version { dot: dot(2, 1), ..one.clone() };
    let (a, b) = (item(&[], vec![one]), item(&[], vec![two]));
    let c = item(&[(1, 1)], vec![version(dot(3, 1), 2)]);
    let first = collapse(joined(&collapse(joined(&a, &b, policy)), &c, policy));
    let last = collapse(joined(&a, &collapse(joined(&b, &c, policy)), policy));
    assert_ne!(first, last);
}

#[test]
fn two_versions_of_one_write_are_shown_once_and_replaced_together() {
    let one = version(dot(1, 1), 1);
    let two = Version { dot: dot(2, 1), ..one.clone() };
    let mut both = joined(&item(&[], vec![one]), &item(&[], vec![two]), ConflictPolicy::Siblings);
    let visible = both.visible(WallTime::default());
    assert_eq!(visible.live.len(), 1);
    assert_eq!(visible.live[0].dot, dot(1, 1));
    both.put(&visible.context, version(dot(1, 2), 3), ConflictPolicy::Siblings);
    assert_eq!(both.versions().len(), 1);
}

#[test]
fn put_with_old_context_creates_sibling() {
    let mut state = Siblings::default();
    let policy = ConflictPolicy::Siblings;
    state.put(&CausalContext::default(), version(dot(1, 1), 1), policy);
    let old = CausalContext::of(&state);
    state.put(&old, version(dot(1, 2), 2), policy);
    state.put(&old, version(dot(1, 3), 3), policy);
    assert_eq!(state.visible(WallTime::default()).live.len(), 2);
    state.put(&CausalContext::of(&state), version(dot(1, 4), 4), policy);
    assert_eq!(state.visible(WallTime::default()).live.len(), 1);
}

#[test]
fn tombstone_with_live_sibling_reads_as_that_sibling() {
    let tomb = Version { tombstone: true, value: Bytes::new(), ..version(dot(1, 1), 1) };
    let state = item(&[], vec![tomb, version(dot(2, 1), 2)]);
    let visible = state.visible(WallTime::default());
    assert_eq!(visible.live.len(), 1);
    assert!(visible.context.covers(dot(1, 1)));
}

mod token {
    use super::*;

    fn keys() -> TokenKeys {
        TokenKeys { current: TokenKey::new(1, [7; 16]), previous: None }
    }

    fn address(key: &'static str) -> Address {
        Address::new(Bytes::from_static(b"t"), Bytes::from_static(key.as_bytes()), Bytes::new()).unwrap()
    }

    fn context() -> CausalContext {
        let mut vector = VersionVector::new();
        vector.add(dot(9, 4), Hlc::from_bits(2));
        vector.add(dot(3, 2), Hlc::from_bits(2));
        let [lifetime_start, latest_write, deleted_until] = [3, 4, 5].map(|bits| Some(Hlc::from_bits(bits)));
        let times = ContextTimes { lifetime_start, latest_write, deleted_until };
        CausalContext {
            vector,
            own: Some(dot(5, 6)),
            hlc: Hlc::from_bits(77),
            has_open_receipt: true,
            is_guess: false,
            times,
        }
    }

    /// The watches of such a client would otherwise wait for the timeout of each write.
    #[test]
    fn times_are_vector_entries_to_a_client_of_level_4() {
        let token = context().to_token(&address("k"), &keys());
        let (count, entries) = token[42..token.len() - 16].split_at(2);
        let entries = entries.chunks(record::ENTRY_BYTES).map(|mut entry| VectorEntry::decode(&mut entry));
        assert_eq!((token[0], count), (2, &[0x80, 5][..]));
        assert!(VersionVector::from_sorted(entries).unwrap().descends(&context().vector));
    }

    #[test]
    fn token_round_trips() {
        let token = context().to_token(&address("k"), &keys());
        let text = CausalContext::token_to_text(&token);
        assert!(text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_'));
        let back = CausalContext::token_from_text(&text).unwrap();
        assert_eq!(CausalContext::from_token(&back, &address("k"), &keys()), Ok(context()));
    }

    #[test]
    fn changing_any_token_byte_is_rejected() {
        let token = context().to_token(&address("k"), &keys());
        for at in 0..token.len() {
            let mut forged = token.to_vec();
            forged[at] ^= 1;
            assert!(CausalContext::from_token(&forged, &address("k"), &keys()).is_err(), "byte {at}");
        }
    }

    #[test]
    fn token_for_another_address_is_rejected() {
        let token = context().to_token(&address("k"), &keys());
        assert_eq!(CausalContext::from_token(&token, &address("l"), &keys()), Err(ContextError::Address));
    }

    #[test]
    fn token_of_rotated_key_is_accepted_until_key_is_dropped() {
        let token = context().to_token(&address("k"), &keys());
        let rotated = TokenKeys { current: TokenKey::new(2, [8; 16]), previous: Some(keys().current) };
        assert!(CausalContext::from_token(&token, &address("k"), &rotated).is_ok());
        let dropped = TokenKeys { previous: None, ..rotated };
        assert_eq!(CausalContext::from_token(&token, &address("k"), &dropped), Err(ContextError::Key(1)));
    }

    #[test]
    fn invalid_length_format_and_text_give_distinct_errors() {
        let token = context().to_token(&address("k"), &keys());
        assert!(matches!(
            CausalContext::from_token(&token[..10], &address("k"), &keys()),
            Err(ContextError::Length(10))
        ));
        let mut foreign = token.to_vec();
        foreign[0] = 9;
        assert_eq!(CausalContext::from_token(&foreign, &address("k"), &keys()), Err(ContextError::Format(9)));
        assert_eq!(CausalContext::token_from_text("no spaces!"), Err(ContextError::Text));
    }

    proptest! {
        #[test]
        fn token_reader_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(CausalContext::from_token(&bytes, &address("k"), &keys()).is_err());
        }
    }
}

/// Two clients write with empty contexts at one coordinator, and the second writes again with the context from its
/// reply. A plain vector would also cover the first client's write and drop it.
#[test]
fn write_reply_context_does_not_cover_unseen_sibling() {
    let mut state = Siblings::default();
    let policy = ConflictPolicy::Siblings;
    state.put(&CausalContext::default(), version(dot(1, 1), 1), policy);
    state.put(&CausalContext::default(), version(dot(1, 2), 2), policy);
    let answered = CausalContext::default().after_write(dot(1, 2), &state);
    state.put(&answered, version(dot(1, 3), 3), policy);
    let stored: Vec<Dot> = state.versions().iter().map(|version| version.dot).collect();
    assert_eq!(stored, [dot(1, 1), dot(1, 3)]);
}

/// The header checksum of the golden record.
const CHECKSUM: &str = "8e31364da71af276";

/// Stored data and wire compatibility between releases depend on these bytes.
#[test]
fn golden_record_pins_the_format() {
    let tomb = Version { tombstone: true, value: Bytes::new(), ..version(dot(2, 3), 5) };
    let record = item(&[(1, 4)], vec![version(dot(2, 1), 7), tomb]).to_record();
    let hex = record.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let vector = "00010000000000000001000000000000000400000000000000020002";
    let live = "0000000000000002000000000000000100000000000000070000000000000002000000000000000100\
                0000000000000000000000120000000000000000";
    let dead = "0000000000000002000000000000000300000000000000050000000000000002000000000000000301\
                0000000000000000000000000000000000000000";
    let value = "303030303030303030303030303030323a31";
    assert_eq!(hex, format!("0200000096{CHECKSUM}{vector}{live}{dead}{value}"));
}

#[test]
fn record_liveness_check_matches_the_decoded_item() {
    let at = WallTime::from_millis;
    let ends = |actor, millis| Version {
        lifetime: Lifetime::until(Expiry::from_millis(millis).unwrap()),
        ..version(dot(actor, 9), 7)
    };
    let tomb = |actor, millis| Version { tombstone: true, value: Bytes::new(), ..ends(actor, millis) };
    for (versions, first) in [
        (vec![ends(1, 50), ends(2, 40), tomb(3, 5)], 40),
        (vec![ends(1, 50), ends(2, 0)], 50),
        (vec![tomb(1, 5), ends(2, 0)], 0),
        (vec![tomb(1, 5)], 0),
        (vec![], 0),
    ] {
        let item = item(&[(1, 4)], versions);
        let record = item.to_record();
        assert_eq!(item.due_times().expiry.map_or(0, WallTime::as_millis), first);
        for now in [1, 39, 40, 49, 50, 51] {
            assert_eq!(has_no_live_value(&record, at(now)), item.visible(at(now)).live.is_empty(), "{item:?} at {now}");
        }
        for cut in 0..record.len() {
            assert!(!has_no_live_value(&record[..cut], at(1)) || cut >= record.len() - item.value_bytes());
        }
    }
}
