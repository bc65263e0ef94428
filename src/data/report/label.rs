//! Member names on the command line.
//!
//! A new member may reuse the name of a removed one. The removed member is then shown by its node ID, so that an
//! administrator does not declare the live member dead by mistake.

use quorate_protocol::ring::{Member, MemberRegistry};
use quorate_protocol::types::NodeId;

/// Returns whether `name` is the member's name or node ID.
#[must_use]
pub fn matches_name(member: &Member, name: &str) -> bool {
    member.name == name || member.id.to_string() == name
}

/// Returns a member's name, or its node ID if the name is unknown or now belongs to another member.
#[must_use]
pub fn label_of(registry: &MemberRegistry, node: NodeId) -> String {
    let is_free = |name: &str| registry.members().all(|other| other.id == node || other.name != name);
    let name = registry.member(node).map(|member| member.name.clone());
    name.filter(|name| is_free(name)).unwrap_or_else(|| node.to_string())
}

/// Lists the names of several members in sorted order, as in `n1, n2 and n3`.
#[must_use]
pub fn labels_of(registry: &MemberRegistry, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let mut labels: Vec<String> = nodes.into_iter().map(|node| label_of(registry, node)).collect();
    labels.sort_unstable();
    let last = labels.pop().unwrap_or_default();
    if labels.is_empty() { last } else { format!("{} and {last}", labels.join(", ")) }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::{LayoutId, Removal, RemovedBy, Roster};

    use super::*;

    #[test]
    fn removed_member_with_a_reused_name_is_shown_by_id() {
        let member = |id: u16, name: &str| Member { name: name.to_owned(), ..Member::sample(id) };
        let register_members = |registry: MemberRegistry, number, members| {
            registry.with_roster(LayoutId::new(number, 0), &Roster::new(members).unwrap())
        };
        let registry = register_members(MemberRegistry::default(), 1, vec![member(1, "n1"), member(2, "n2")]);
        let removal = Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: false };
        let registry = registry.with_removal(NodeId::new(1), removal);
        assert_eq!(labels_of(&registry, [1, 2].map(NodeId::new)), "n1 and n2");
        let registry = register_members(registry, 2, vec![member(3, "n1")]);
        let label = label_of(&registry, NodeId::new(1));
        assert_eq!(label, NodeId::new(1).to_string());
        assert!(matches_name(&member(1, "n1"), &label) && !matches_name(&member(3, "n1"), &label));
    }
}
