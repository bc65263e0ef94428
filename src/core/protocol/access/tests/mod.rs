//! Tests of grant matching, policy merges and the access that requests need.

use bytes::Bytes;
use proptest::prelude::*;

use super::AccessLevel::{Admin, Read, Write};
use super::*;
use crate::register::{Change, Condition, Revision};
use crate::types::{
    Address, BUCKET_CONFIGS_TABLE, BUCKETS_TABLE, CHUNKS_TABLE, Consistency, DYNAMODB_CATALOG_TABLE, Expiry, Hlc,
    OBJECT_GC_TABLE, OBJECTS_TABLE, PARTS_TABLE, PartitionId, TableName, VERSIONS_TABLE, WallTime, WriteId,
};
use crate::wire::{
    AccessRule, Body, ChangesRequest, GetRequest, InspectRequest, Kind, LogStart, PutRequest, RangeRequest,
    ScanRequest, TableAdminCheck, TableChange, UpdateRequest, WriteMode, decode_control, encode_control,
};

mod folders;
mod web_identities;

fn shop() -> Principal {
    "shop".parse().unwrap()
}

fn change(base: &AccessPolicy, pattern: &str, level: Option<AccessLevel>, now: u64) -> AccessPolicy {
    base.grant_change(&shop(), &[pattern.parse().unwrap()], level, WallTime::from_millis(now))
}

fn index(grants: &[(&str, AccessLevel)]) -> GrantIndex {
    let changes = grants.iter().map(|(pattern, level)| change(&AccessPolicy::default(), pattern, Some(*level), 1));
    GrantIndex::new(&changes.fold(AccessPolicy::default(), AccessPolicy::join))
}

fn highest(index: &GrantIndex, resource: Resource<'_>) -> Option<AccessLevel> {
    [Admin, Write, Read].into_iter().find(|level| index.allowed("shop", resource, *level))
}

#[test]
fn highest_matching_grant_applies() {
    let index = index(&[("table:a.*", Write), ("table:a.x", Read), ("table:a.y", Admin), ("bucket:b", Read)]);
    let levels = ["a.x", "a.y", "a.yy", "a", "b"].map(|name| highest(&index, Resource::Table(name.as_bytes())));
    assert_eq!(levels, [Some(Write), Some(Admin), Some(Write), None, None]);
    assert_eq!(["b", "bb", "a.x"].map(|name| highest(&index, Resource::bucket(name))), [Some(Read), None, None]);
    assert!(!index.allowed("shop2", Resource::bucket("b"), Read));
}

#[test]
fn metrics_grant_covers_no_data_and_no_other_grant_covers_metrics() {
    let data = [Resource::Table(b"metrics"), Resource::bucket(""), Resource::ALL_DYNAMODB, Resource::Everything];
    let monitor = index(&[("metrics", Admin)]);
    assert_eq!(data.map(|resource| highest(&monitor, resource)), [None; 4]);
    assert!(monitor.allowed("shop", Resource::Metrics, Read));
    assert_eq!(highest(&GrantIndex::new(&AccessPolicy::full_access(&shop())), Resource::Metrics), None);
}

#[test]
fn metrics_grant_needs_level_5_even_after_its_revocation() {
    assert_eq!(AccessPolicy::full_access(&shop()).format_level().number(), 4);
    for level in [Some(Read), None] {
        let policy = change(&AccessPolicy::default(), "metrics", level, 1);
        assert_eq!(policy.format_level().number(), 5);
        assert!(policy.to_record().starts_with(b"\x01\x04shop\x07metrics"));
        assert_eq!(AccessPolicy::from_record(&policy.to_record()).unwrap(), policy);
    }
}

#[test]
fn table_patterns_never_match_internal_tables() {
    let levels = |index| {
        [Resource::Table(b"quorate.object-chunks"), Resource::Table(b"quorate.audit"), Resource::Everything]
            .map(|resource| highest(&index, resource))
    };
    assert_eq!(levels(index(&[("table:*", Admin), ("table:quorate*", Admin), ("bucket:q*", Admin)])), [None; 3]);
    assert_eq!(levels(index(&[("bucket:*", Read)])), [Some(Read), None, None]);
    let open = GrantIndex::new(&AccessPolicy::full_access(&Principal::wildcard()));
    assert_eq!(levels(open), [Some(Admin), None, Some(Admin)]);
}

#[test]
fn dynamodb_tables_match_only_their_own_kind_of_grant() {
    let items = TableName::of_dynamodb(1);
    let levels = |grants| {
        let named = ["Orders", "orders", "Orders2"].map(Resource::DynamoDb);
        let internal = [Resource::table(&items), Resource::Table(DYNAMODB_CATALOG_TABLE.as_bytes())];
        (
            named.map(|resource| highest(&index(grants), resource)),
            internal.map(|resource| highest(&index(grants), resource)),
        )
    };
    assert_eq!(levels(&[("table:*", Admin), ("bucket:*", Admin)]), ([None; 3], [None; 2]));
    assert_eq!(levels(&[("dynamodb:Orders", Write)]), ([Some(Write), None, None], [None; 2]));
    assert_eq!(
        levels(&[("dynamodb:O*", Admin), ("dynamodb:q*", Admin)]),
        ([Some(Admin), None, Some(Admin)], [None; 2])
    );
    assert_eq!(levels(&[("dynamodb:*", Read)]), ([Some(Read); 3], [Some(Read); 2]));
    let all = index(&[("dynamodb:*", Admin)]);
    assert_eq!(
        [Resource::Table(b"orders"), Resource::Bucket("orders")].map(|resource| highest(&all, resource)),
        [None; 2]
    );
}

#[test]
fn dynamodb_patterns_have_the_names_of_aws() {
    let parse = |name: &str| format!("dynamodb:{name}").parse::<ResourcePattern>();
    for name in ["*", "A*", "aB_", "quorate.audit", &"A".repeat(255), &("A".repeat(255) + "*")] {
        let pattern = parse(name).unwrap();
        assert_eq!(pattern.to_string(), format!("dynamodb:{name}"));
    }
    for name in ["", "ab", "**", "a*b", "a/bc", "ab\u{e9}", &"A".repeat(256)] {
        assert_eq!(parse(name), Err(GrantSyntaxError::DynamoDbName), "{name}");
    }
}

#[test]
fn patterns_of_ordered_tables_are_valid_names() {
    for pattern in ["table:a~16", "table:a~16.cas", "table:a~*", "table:a~1*", "table:a~16.c*", "table:a*"] {
        assert_eq!(
            highest(&index(&[(pattern, Read)]), Resource::Table(b"a~16.cas")).is_some(),
            pattern != "table:a~16"
        );
    }
    for pattern in ["table:a~", "table:a~3", "table:a~5*", "table:~*", "table:A~*", "bucket:a~16"] {
        assert_eq!(pattern.parse::<ResourcePattern>(), Err(GrantSyntaxError::Resource), "{pattern}");
    }
}

#[test]
fn invalid_names_are_rejected_as_text_and_on_the_wire() {
    for text in [
        "carts",
        "*",
        "table:",
        "table:**",
        "table:a*b",
        "table:A",
        "bucket:a_b",
        "table:quorate.*",
        "row:a",
        "metrics:*",
    ] {
        assert!(text.parse::<ResourcePattern>().is_err(), "{text}");
        assert!(decode_control::<ResourcePattern>(&encode_control(&text), "pattern").is_err(), "{text}");
    }
    for text in ["", "shop*", "a\n", &"a".repeat(65)] {
        assert!(decode_control::<Principal>(&encode_control(&text), "principal").is_err(), "{text}");
    }
}

#[test]
fn revocation_wins_over_a_grant_from_a_fast_clock_and_on_a_tie() {
    let empty = AccessPolicy::default();
    for now in [1, 1 << 40, u64::MAX] {
        let grant = change(&empty, "table:a", Some(Write), now);
        for revocation in [change(&grant, "table:a", None, 1), change(&empty, "table:a", None, now)] {
            assert_eq!(revocation.join(grant.clone()).grants().count(), 0);
        }
    }
}

#[test]
fn credentials_are_valid_until_they_expire_or_are_revoked() {
    let (hash, at) = (TokenHash::new([1; 32]), WallTime::from_millis);
    let key = AccessPolicy::new_access_key(shop(), "Q1".to_owned(), AccessSecret::new("hidden".to_owned()), at(1));
    let policy = AccessPolicy::new_token(shop(), hash, at(1), Some(at(10))).join(key);
    assert_eq!([9, 10].map(|now| policy.token(&hash, at(now))), [Some(&shop()), None]);
    let same_id = TokenHash::new(std::array::from_fn(|byte| u8::from(byte < 8)));
    assert_eq!((same_id.id(), policy.token(&same_id, at(1))), (hash.id(), None));
    assert!(policy.access_key("Q1", at(1)).is_some() && policy.access_key(&hash.id(), at(1)).is_none());
    assert!(!format!("{policy:?}").contains("hidden"));
    let [token, key] = [hash.id(), "Q1".to_owned()].map(AccessPolicy::credential_revocation);
    let revoked = token.join(policy).join(key);
    assert!(revoked.token(&hash, at(1)).is_none() && revoked.access_key("Q1", at(1)).is_none());
}

#[test]
fn full_policy_rejects_only_additions() {
    let key = |id: &str| {
        AccessPolicy::new_access_key(shop(), id.to_owned(), AccessSecret::new("s".repeat(1 << 20)), WallTime::default())
    };
    let full = key("Q1").join(key("Q2")).join(AccessPolicy::full_access(&shop()));
    for addition in [key("Q3"), change(&full, "table:a", Some(Read), 1)] {
        assert_eq!(full.check_capacity(&addition), Err(PolicyFull));
    }
    let reductions = [("table:*", Some(Read)), ("table:*", None), ("table:unseen", None)];
    for (pattern, level) in reductions {
        assert_eq!(full.check_capacity(&change(&full, pattern, level, 1)), Ok(()));
    }
    assert_eq!(full.check_capacity(&AccessPolicy::credential_revocation("Q1".to_owned())), Ok(()));
}

fn any_change() -> impl Strategy<Value = AccessPolicy> {
    let level = prop::sample::select(vec![None, Some(Read), Some(Admin)]);
    prop_oneof![
        ("table:[ab]", level, 0..3_u64).prop_map(|(name, level, now)| change(
            &AccessPolicy::default(),
            &name,
            level,
            now
        )),
        ("Q[12]", "[xy]").prop_map(|(id, secret)| {
            AccessPolicy::new_access_key(shop(), id, AccessSecret::new(secret), WallTime::default())
        }),
        "Q[12]".prop_map(AccessPolicy::credential_revocation),
        ("[ab]", 0..3_u64).prop_map(|(identity, time)| AccessPolicy::certificate_revocation(identity, time.into())),
    ]
}

proptest! {
    #[test]
    fn changes_converge_in_any_order(changes in prop::collection::vec(any_change(), 1..8)) {
        let forward = changes.iter().cloned().fold(AccessPolicy::default(), AccessPolicy::join);
        prop_assert!(changes.iter().all(|change| forward.includes(change)));
        prop_assert_eq!(AccessPolicy::from_record(&forward.to_record()), Ok(forward.clone()));
        prop_assert_eq!(changes.into_iter().rev().reduce(AccessPolicy::join), Some(forward));
    }
}

/// Returns the table and the level of a request according to the decoder that its handler uses.
fn decoded_access(kind: Kind, body: Bytes) -> Option<(Bytes, AccessLevel)> {
    let write = |is_restore| if is_restore { Admin } else { Write };
    let (address, level) = match kind {
        Kind::Get => (GetRequest::decode(body).ok()?.address, Read),
        Kind::Inspect => (InspectRequest::decode(body).ok()?.address, Read),
        Kind::Range => (RangeRequest::decode(body).ok()?.first, Read),
        Kind::Put => PutRequest::decode(body).map(|put| (put.address, write(put.preserved_time.is_some()))).ok()?,
        Kind::Update => {
            let update = UpdateRequest::decode(body).ok()?;
            let has_time = matches!(update.change, Change::Put { preserved_time: Some(_), .. });
            (update.address, write(has_time || update.revision_floor.is_some()))
        }
        Kind::Scan | Kind::EmptyPartitions => return Some((ScanRequest::decode(body).ok()?.table, Read)),
        Kind::Changes => return Some((ChangesRequest::decode(body).ok()?.table.as_bytes().clone(), Read)),
        Kind::ChangeTable => return Some((decode_control::<TableChange>(&body, "").ok()?.name.into(), Admin)),
        Kind::CheckTableAdmin => return Some((decode_control::<TableAdminCheck>(&body, "").ok()?.name.into(), Admin)),
        _ => panic!("add the decoder of {kind:?}"),
    };
    Some((address.table().as_bytes().clone(), level))
}

fn sample_bodies() -> Vec<Bytes> {
    let address = || Address::new("tt".into(), "k".into(), "s".into()).unwrap();
    let write_id = WriteId::new(1);
    let scan =
        |table| ScanRequest { partition: PartitionId::new(1), limit: 1, table, after: "a".into(), use_quorum: true };
    let mut bodies = vec![
        GetRequest { address: address(), consistency: Consistency::strict(1) }.to_body(),
        InspectRequest { address: address() }.to_body(),
        RangeRequest::from(address()).to_body(),
        scan("tt".into()).to_body(),
        scan(Bytes::new()).to_body(),
        ChangesRequest {
            table: address().table().clone(),
            prefix: "k".into(),
            node: crate::types::NodeId::new(1),
            shard: 0,
            start: LogStart::End,
            wait_ms: 1,
            members_digest: 2,
        }
        .to_body(),
        encode_control(&TableChange { name: "tt".to_owned(), expected: None, settings: None }),
        encode_control(&TableAdminCheck { name: "tt".to_owned(), starts_drop: true }),
    ];
    let (never, later) = (Expiry::NEVER, Expiry::from_millis(9).unwrap());
    for (expires_at, preserved_time) in [(never, None), (later, None), (never, Some(Hlc::from_bits(1)))] {
        let put = PutRequest::new(address(), write_id, WriteMode::Put, Consistency::strict(1), vec![0; 12].into());
        let put = PutRequest { token: "c".into(), expires_at, preserved_time, ..put };
        bodies.push(put.to_body());
        for condition in [Condition::None, Condition::Revision(Revision::new(1))] {
            let change = Change::Put { value: put.value.clone(), expires_at, preserved_time };
            let update = UpdateRequest::new(address(), write_id, condition, change);
            bodies.push(update.to_body());
            let receiver_deadline = Some(crate::types::WallTime::from_millis(1 << 40));
            bodies.push(UpdateRequest { receiver_deadline, ..update.clone() }.to_body());
            bodies.push(UpdateRequest { guessed_checksum: Some(2), ..update }.to_body());
        }
    }
    for change in [Change::put("v"), Change::Delete, Change::add(1)] {
        let update = UpdateRequest::new(address(), write_id, Condition::None, change);
        bodies.push(UpdateRequest { revision_floor: Some(Revision::new(1)), ..update }.to_body());
    }
    bodies
}

/// Returns a request of every kind that can change `table`.
fn write_requests(table: &'static str) -> Vec<(Kind, Bytes)> {
    let address = Address::new(table.into(), "photos".into(), "cat".into()).unwrap();
    let write_id = WriteId::new(1);
    let mut requests = vec![
        (Kind::ChangeTable, encode_control(&TableChange { name: table.to_owned(), expected: None, settings: None })),
        (Kind::CheckTableAdmin, encode_control(&TableAdminCheck { name: table.to_owned(), starts_drop: true })),
    ];
    for preserved_time in [None, Some(Hlc::from_bits(1))] {
        let expires_at = Expiry::NEVER;
        for mode in [
            WriteMode::Put,
            WriteMode::Delete,
            WriteMode::DeleteCurrent,
            WriteMode::Replace,
            WriteMode::Patch,
            WriteMode::Touch,
        ] {
            let put = PutRequest::new(address.clone(), write_id, mode, Consistency::sloppy(1), Bytes::new());
            requests.push((Kind::Put, PutRequest { preserved_time, ..put }.to_body()));
        }
        let put = Change::Put { value: "v".into(), expires_at, preserved_time };
        for change in [put, Change::Delete, Change::add(1), Change::Resolve] {
            for condition in [Condition::None, Condition::Absent, Condition::Revision(Revision::new(1))] {
                let update = UpdateRequest::new(address.clone(), write_id, condition, change.clone());
                requests.push((Kind::Update, update.to_body()));
            }
        }
    }
    requests
}

#[test]
fn writes_to_the_object_store_and_to_dynamodb_tables_need_the_admin_level() {
    let objects = [
        BUCKETS_TABLE,
        BUCKET_CONFIGS_TABLE,
        OBJECTS_TABLE,
        VERSIONS_TABLE,
        PARTS_TABLE,
        CHUNKS_TABLE,
        OBJECT_GC_TABLE,
    ];
    let dynamodb = [DYNAMODB_CATALOG_TABLE, "quorate.ddb.0123456789abcdef0123456789abcdef.cas"];
    for table in objects.into_iter().chain(dynamodb) {
        let resource = Resource::Table(table.as_bytes());
        let requests = write_requests(table);
        for kind in Kind::ALL {
            let AccessRule::Table(operation) = kind.access_rule() else { continue };
            let bodies: Vec<_> = requests.iter().filter(|(other, _)| other == kind).map(|(_, body)| body).collect();
            let is_read = matches!(operation, TableOperation::Read | TableOperation::Scan);
            assert_eq!(bodies.is_empty(), is_read, "add a request for {kind:?}");
            for body in bodies {
                assert_eq!(operation.required_access(body), Some((resource, Admin)), "{kind:?} {body:?}");
            }
        }
        let address = Address::new(table.into(), "photos".into(), "cat".into()).unwrap();
        let range = RangeRequest::from(address).to_body();
        assert_eq!(TableOperation::Read.required_access(&range), Some((resource, Read)));
    }
}

/// A body that the check and a handler read differently would bypass access control.
#[test]
fn check_agrees_with_the_decoders_on_all_one_byte_changes() {
    let mut bodies: Vec<Bytes> = Vec::new();
    for body in sample_bodies() {
        for at in 0..body.len() {
            bodies.push(body.slice(..at));
            bodies.extend((0..=u8::MAX).map(|byte| [&body[..at], &[byte], &body[at + 1..]].concat().into()));
        }
    }
    for kind in Kind::ALL {
        let AccessRule::Table(operation) = kind.access_rule() else { continue };
        let mut accepted = 0;
        for body in &bodies {
            let required = operation.required_access(body);
            let Some((table, level)) = decoded_access(*kind, body.clone()) else { continue };
            let is_everything = matches!(operation, TableOperation::Scan) && table.is_empty();
            let resource = if is_everything { Resource::Everything } else { Resource::Table(&table) };
            assert_eq!(required, Some((resource, level)), "{kind:?} {body:?}");
            accepted += 1;
        }
        assert!(accepted > 0, "add a sample body for {kind:?}");
    }
}
