//! How people name members: by label. One that is gone may have its label taken by another since; then its id names it,
//! so that nobody gives up the living for the dead.

use quorate_protocol::ring::{Member, Register};
use quorate_protocol::types::NodeId;

/// Whether a name on the command line means this member.
pub(super) fn is_called(member: &Member, name: &str) -> bool {
    member.name == name || member.id.to_string() == name
}

/// What the command line calls a member.
pub(super) fn label_of(register: &Register, node: NodeId) -> String {
    let is_free = |name: &str| register.members().all(|other| other.id == node || other.name != name);
    let name = register.member(node).map(|member| member.name.clone());
    name.filter(|name| is_free(name)).unwrap_or_else(|| node.to_string())
}

/// Several of them, in a sentence.
pub(super) fn labels_of(register: &Register, nodes: impl IntoIterator<Item = NodeId>) -> String {
    nodes.into_iter().map(|node| label_of(register, node)).collect::<Vec<_>>().join(" and ")
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::{Gone, LayoutId, Roster, Word};

    use super::*;

    #[test]
    fn dead_member_whose_label_another_has_is_named_by_its_id() {
        let member = |id: u16, name: &str| Member {
            id: NodeId::new(id.into()),
            name: name.to_owned(),
            zone: String::new(),
            weight: 1,
            address: ([127, 0, 0, 1], id).into(),
        };
        let listed = |register: Register, number, members| {
            register.with(LayoutId::new(number, 0), &Roster::new(members).unwrap())
        };
        let register = listed(Register::default(), 1, vec![member(1, "n1"), member(2, "n2")]);
        let gone = Gone { word: Word::Admin("ann".to_owned()), accept_loss: false };
        let register = register.without(NodeId::new(1), gone);
        assert_eq!(labels_of(&register, [1, 2].map(NodeId::new)), "n1 and n2");
        let register = listed(register, 2, vec![member(3, "n1")]);
        let label = label_of(&register, NodeId::new(1));
        assert_eq!(label, NodeId::new(1).to_string());
        assert!(is_called(&member(1, "n1"), &label) && !is_called(&member(3, "n1"), &label));
    }
}
