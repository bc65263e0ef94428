//! Tests of member registry merging and encoding.

use proptest::prelude::*;

use super::*;

fn member(id: u8, port: u16) -> Member {
    Member { address: ([127, 0, 0, 1], port).into(), ..Member::sample(id.into()) }
}

fn registry_of(number: u32, members: Vec<Member>) -> MemberRegistry {
    MemberRegistry::default().with_roster(LayoutId::new(number, 0), &Roster::new(members).unwrap())
}

fn any_removal() -> impl Strategy<Value = Removal> {
    let removed_by = prop_oneof![Just(RemovedBy::Itself), "[ab]".prop_map(RemovedBy::Admin)];
    (removed_by, any::<bool>()).prop_map(|(removed_by, accept_loss)| Removal { by: removed_by, accept_loss })
}

fn any_registry() -> impl Strategy<Value = MemberRegistry> {
    let members = prop::collection::vec((1_u32..4, 0_u8..5, 7000_u16..7003), 0..6);
    let removal = prop::collection::vec((0_u8..5, any_removal()), 0..4);
    let moves = prop::collection::vec((0_u128..5, 7000_u16..7003), 0..4);
    (members, removal, moves).prop_map(|(members, removal, moves)| {
        let listed = members.into_iter().map(|(number, id, port)| registry_of(number, vec![member(id, port)]));
        let registry = listed.fold(MemberRegistry::default(), MemberRegistry::join);
        let registry = moves.into_iter().fold(registry, |registry, (id, port)| {
            registry.with_address(NodeId::new(id), ([127, 0, 0, 1], port).into())
        });
        removal
            .into_iter()
            .fold(registry, |registry, (id, removal)| registry.with_removal(NodeId::new(u128::from(id)), removal))
    })
}

proptest! {
    #[test]
    fn registries_join_as_a_semilattice(a in any_registry(), b in any_registry(), c in any_registry()) {
        let join = |a: &MemberRegistry, b: &MemberRegistry| a.clone().join(b.clone());
        prop_assert_eq!(join(&a, &a), a.clone());
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(join(&a, &b).digest(), join(&b, &a).digest());
        prop_assert_eq!(a.digest() == b.digest(), a == b);
    }

    #[test]
    fn registry_round_trips(registry in any_registry()) {
        let record = registry.to_record();
        prop_assert!(MemberRegistry::from_record(&record[..record.len() - 1]).is_err());
        prop_assert_eq!(MemberRegistry::from_record(&record), Ok(registry));
    }
}

#[test]
fn member_entry_from_the_newest_layout_wins() {
    let (old, new) = (registry_of(1, vec![member(1, 7000), member(2, 7001)]), registry_of(2, vec![member(1, 9000)]));
    for registry in [old.clone().join(new.clone()), new.join(old)] {
        let ports: Vec<u16> = registry.members().map(|member| member.address.port()).collect();
        assert_eq!(ports, [9000, 7001]);
    }
}

#[test]
fn removal_survives_every_registry_merge() {
    let node = NodeId::new(1);
    let both = registry_of(1, vec![member(1, 7000), member(2, 7001)]);
    let by_admin =
        both.clone().with_removal(node, Removal { by: RemovedBy::Admin("alice".to_owned()), accept_loss: true });
    // A later layout that lists the node does not undo its removal.
    let named_again = by_admin.join(registry_of(9, vec![member(1, 7000)])).join(both);
    assert_eq!(named_again.members().map(|member| member.id).collect::<Vec<_>>(), [NodeId::new(2)]);
    // The node came back for long enough to hand over its data.
    let by_itself = named_again.with_removal(node, Removal { by: RemovedBy::Itself, accept_loss: false });
    assert_eq!(by_itself.removal(node), Some(&Removal { by: RemovedBy::Itself, accept_loss: true }));
}

#[test]
fn invalid_registry_is_rejected() {
    let refused = |registry: &MemberRegistry| MemberRegistry::from_record(&registry.to_record()).unwrap_err();
    let nameless = Member { name: String::new(), ..member(1, 7000) };
    let listed = |node: u128, member| MemberRegistry {
        members: BTreeMap::from([(NodeId::new(node), (LayoutId::default(), member))]),
        ..MemberRegistry::default()
    };
    assert!(matches!(refused(&listed(1, nameless)), RegistryError::Member(_)));
    assert_eq!(refused(&listed(2, member(1, 7000))), RegistryError::Malformed);
    let removal = Removal { by: RemovedBy::Admin("a".repeat(65)), accept_loss: false };
    assert_eq!(refused(&MemberRegistry::default().with_removal(NodeId::new(1), removal)), RegistryError::Malformed);
    assert_eq!(MemberRegistry::from_record(&[2]), Err(RegistryError::Format(2)));
}

#[test]
fn golden_bytes_pin_the_record() {
    let removal = Removal { by: RemovedBy::Admin("al".to_owned()), accept_loss: true };
    let registry = registry_of(1, vec![member(1, 7000)]).with_removal(NodeId::new(2), removal);
    // Fields: format | 1 member: node 1 | layout 1, hash 0 | node 1, "n1", no zone, weight 1, IPv4 127.0.0.1:7000 | 1
    // removal: node 2 | by administrator "al" | loss accepted | no changed addresses
    let expected =
        [&[1, 1, 1, 1, 0, 1, 2, b'n', b'1', 0, 1, 0, 127, 0, 0, 1, 0xd8, 0x36][..], &[1, 2, 0, 2, b'a', b'l', 1, 0]];
    assert_eq!(registry.to_record(), expected.concat());
}
