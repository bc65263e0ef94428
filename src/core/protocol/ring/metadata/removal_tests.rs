//! An exhaustive property test of I11 (removal is permanent), over all subsets and orders of concurrent changes.

use crate::ring::{ClusterMetadata, Layout, MemberRegistry, Removal, RemovedBy, RingParameters, Roster};
use crate::types::{ClusterId, NodeId};
use crate::view::View;
use crate::wire::ClusterSpec;

const REMOVED: NodeId = NodeId::new(4);

/// Returns `base` with a later layout, and with the roster that `cluster change` commits along with it.
fn with_layout(base: &ClusterMetadata, layout: Layout) -> ClusterMetadata {
    base.next(MemberRegistry::default().with_roster(layout.id(), &base.roster()), layout).unwrap()
}

/// Returns the changes that nodes can make to `base` without knowing of each other. Two of them are removals.
fn concurrent_changes(base: &ClusterMetadata) -> Vec<ClusterMetadata> {
    let layout = base.layout();
    let removal = |by| MemberRegistry::default().with_removal(REMOVED, Removal { by, accept_loss: false });
    let others = &layout.layout_nodes()[..3];
    let mut weights = layout.layout_nodes().to_vec();
    weights[0].weight = 2;
    let leaving = with_layout(base, layout.next(others.to_vec(), vec![REMOVED], "bob").unwrap());
    let moved = base.registry().clone().with_address(REMOVED, ([127, 0, 0, 1], 9).into());
    let without = layout.next(others.to_vec(), Vec::new(), "ann").unwrap();
    vec![
        base.next(removal(RemovedBy::Admin("ann".to_owned())), without).unwrap(),
        leaving.next(removal(RemovedBy::Itself), leaving.layout().clone()).unwrap(),
        with_layout(&leaving, leaving.layout().revert_to(layout, "bob").unwrap()),
        with_layout(base, layout.next(weights, Vec::new(), "cat").unwrap()),
        with_layout(base, layout.with_pause(true, "dan").unwrap()),
        base.next(moved, layout.clone()).unwrap(),
    ]
}

fn merge_in_every_order(view: &View, ours: &ClusterMetadata, changes: &[&ClusterMetadata]) {
    for index in 0..changes.len() {
        let mut rest = changes.to_vec();
        let theirs = rest.remove(index);
        let is_member = [ours, theirs].iter().all(|metadata| metadata.registry().removal(REMOVED).is_none());
        let merged = ClusterMetadata::from_record(&ours.clone().join(theirs.clone()).to_record()).unwrap();
        assert_eq!(merged.digests(), theirs.clone().join(ours.clone()).digests());

        let view = view.with_metadata(&merged);
        assert_eq!(view.registry.is_member(REMOVED), is_member);
        assert_eq!(view.registry.members().any(|member| member.id == REMOVED), is_member);
        assert_eq!(view.others().any(|peer| view.node_of(peer) == Some(REMOVED)), is_member);

        let reply = view.to_reply();
        assert_eq!(reply.roster.member(REMOVED).is_some_and(|member| member.address.ip().is_some()), is_member);
        Layout::resolve(reply.layout, &view.layout.to_record(), &reply.roster, reply.parameters).unwrap();
        merge_in_every_order(&view, &merged, &rest);
    }
}

#[test]
fn removal_wins_in_every_order_of_merging() {
    let roster = Roster::sample(1..=4);
    // The hash seed decides between layouts with the same number.
    for hash_seed in 0..3 {
        let parameters = RingParameters { partitions: 4, replicas: 3, hash_seed };
        let spec = ClusterSpec::initial(ClusterId::new(1), roster.clone(), parameters, [7; 16]).unwrap();
        let view = View::from_spec(NodeId::new(1), &spec, 2, 2).unwrap();
        let base = ClusterMetadata::initial(&roster, view.layout.clone()).unwrap();
        merge_in_every_order(&view, &base, &concurrent_changes(&base).iter().collect::<Vec<_>>());
    }
}
