//! Laws of the register.

use proptest::prelude::*;

use super::*;

fn member(id: u8, port: u16) -> Member {
    Member {
        id: NodeId::new(u128::from(id)),
        name: format!("n{id}"),
        zone: String::new(),
        weight: 1,
        address: ([127, 0, 0, 1], port).into(),
    }
}

fn named(number: u32, members: Vec<Member>) -> Register {
    Register::default().with(LayoutId::new(number, 0), &Roster::new(members).unwrap())
}

fn any_gone() -> impl Strategy<Value = Gone> {
    let word = prop_oneof![Just(Word::Itself), "[ab]".prop_map(Word::Admin)];
    (word, any::<bool>()).prop_map(|(word, accept_loss)| Gone { word, accept_loss })
}

fn any_register() -> impl Strategy<Value = Register> {
    let members = prop::collection::vec((1_u32..4, 0_u8..5, 7000_u16..7003), 0..6);
    let gone = prop::collection::vec((0_u8..5, any_gone()), 0..4);
    (members, gone).prop_map(|(members, gone)| {
        let listed = members.into_iter().map(|(number, id, port)| named(number, vec![member(id, port)]));
        let register = listed.fold(Register::default(), Register::join);
        gone.into_iter().fold(register, |register, (id, gone)| register.without(NodeId::new(u128::from(id)), gone))
    })
}

proptest! {
    #[test]
    fn registers_join_as_a_semilattice(a in any_register(), b in any_register(), c in any_register()) {
        let join = |a: &Register, b: &Register| a.clone().join(b.clone());
        prop_assert_eq!(join(&a, &a), a.clone());
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(join(&a, &b).digest(), join(&b, &a).digest());
        prop_assert_eq!(a.digest() == b.digest(), a == b);
    }

    #[test]
    fn a_register_comes_back_as_it_went(register in any_register()) {
        let record = register.to_record();
        prop_assert!(Register::from_record(&record[..record.len() - 1]).is_err());
        prop_assert_eq!(Register::from_record(&record), Ok(register));
    }
}

#[test]
fn a_member_is_what_the_greatest_layout_says() {
    let (old, new) = (named(1, vec![member(1, 7000), member(2, 7001)]), named(2, vec![member(1, 9000)]));
    for register in [old.clone().join(new.clone()), new.join(old)] {
        let ports: Vec<u16> = register.members().map(|member| member.address.port()).collect();
        assert_eq!(ports, [9000, 7001]);
    }
}

#[test]
fn gone_is_for_ever() {
    let node = NodeId::new(1);
    let both = named(1, vec![member(1, 7000), member(2, 7001)]);
    let by_admin = both.clone().without(node, Gone { word: Word::Admin("alice".to_owned()), accept_loss: true });
    // A later layout that names the node does not bring it back.
    let named_again = by_admin.join(named(9, vec![member(1, 7000)])).join(both);
    assert_eq!(named_again.members().map(|member| member.id).collect::<Vec<_>>(), [NodeId::new(2)]);
    // It came back for long enough to give everything away.
    let by_itself = named_again.without(node, Gone { word: Word::Itself, accept_loss: false });
    assert_eq!(by_itself.gone(node), Some(&Gone { word: Word::Itself, accept_loss: true }));
}

#[test]
fn a_register_that_is_none_is_refused() {
    let refused = |register: &Register| Register::from_record(&register.to_record()).unwrap_err();
    let nameless = Member { name: String::new(), ..member(1, 7000) };
    let listed = |node: u128, member| Register {
        members: BTreeMap::from([(NodeId::new(node), (LayoutId::default(), member))]),
        gone: BTreeMap::new(),
    };
    assert!(matches!(refused(&listed(1, nameless)), RegisterError::Member(_)));
    assert_eq!(refused(&listed(2, member(1, 7000))), RegisterError::Malformed);
    let gone = Gone { word: Word::Admin("a".repeat(65)), accept_loss: false };
    assert_eq!(refused(&Register::default().without(NodeId::new(1), gone)), RegisterError::Malformed);
    assert_eq!(Register::from_record(&[2]), Err(RegisterError::Format(2)));
}

#[test]
fn golden_bytes_pin_the_record() {
    let gone = Gone { word: Word::Admin("al".to_owned()), accept_loss: true };
    let register = named(1, vec![member(1, 7000)]).without(NodeId::new(2), gone);
    // format | 1 member: node 1 | layout 1, hash 0 | node 1, "n1", no zone, weight 1, IPv4 127.0.0.1:7000
    //        | 1 gone: node 2 | by an administrator, "al" | loss accepted
    let expected =
        [&[1, 1, 1, 1, 0, 1, 2, b'n', b'1', 0, 1, 0, 127, 0, 0, 1, 0xd8, 0x36][..], &[1, 2, 0, 2, b'a', b'l', 1]];
    assert_eq!(register.to_record(), expected.concat());
}
