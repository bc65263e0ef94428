//! Tests of the validation and retry behavior of `cluster create`.

use clap::Parser as _;
use quorate_protocol::ring::{ClusterMetadata, Layout};

use super::*;

#[derive(clap::Parser)]
struct TestCli {
    #[command(flatten)]
    args: CreateArgs,
}

fn check(line: &str) -> Result<CreatePlan, String> {
    let words = ["create"].into_iter().chain(line.split_whitespace());
    TestCli::try_parse_from(words).unwrap().args.validate().map_err(|error| error.to_string())
}

/// Returns the metadata after `author` changes the weight of the first node.
pub(super) fn with_weight(from: &ClusterMetadata, weight: u32, author: &str) -> ClusterMetadata {
    let mut layout_nodes = from.layout().layout_nodes().to_vec();
    layout_nodes[0].weight = weight;
    let layout = from.layout().next(layout_nodes, Vec::new(), author).unwrap();
    from.next(from.registry().clone(), layout).unwrap()
}

const NODES: &str = "n1=127.0.0.1:1 n2=127.0.0.1:2 n3=127.0.0.1:3";

#[test]
fn plan_includes_zones_weights_and_tables() {
    let plan = check(&format!("{NODES} --zone n2=b --weight n3=5 --table t=lww --table a=siblings")).unwrap();
    assert_eq!((plan.partitions, plan.replicas), (64, 3));
    assert_eq!(plan.members[1].zone, "b");
    assert_eq!((plan.members[2].weight, plan.members[0].weight), (5, 1));
    let names: Vec<_> = plan.tables.iter().map(|table| table.name.as_str()).collect();
    assert_eq!(names, ["a", "t"]);
}

#[test]
fn inconsistent_arguments_are_usage_errors() {
    for (line, words) in [
        (format!("{NODES} --zone n9=b"), "n9 is not one of the listed nodes"),
        (format!("{NODES} --weight n9=2"), "n9 is not one of the listed nodes"),
        (format!("{NODES} --table T=lww"), "a-z"),
        (format!("{NODES} --table t=lww --table t=siblings"), "twice"),
    ] {
        let error = check(&line).unwrap_err();
        assert!(error.contains(words), "{line}: {error}");
    }
}

fn state(node: u128, spec: Option<ClusterSpec>) -> NodeState {
    NodeState { node: quorate_protocol::types::NodeId::new(node), name: "x".to_owned(), spec }
}

#[test]
fn new_spec_has_random_seeds_and_the_reported_node_ids() {
    let plan = check(NODES).unwrap();
    let states = [state(3, None), state(1, None), state(2, None)];
    let a = plan.cluster_spec(ClusterId::new(7), &states).unwrap();
    let b = plan.cluster_spec(ClusterId::new(7), &states).unwrap();
    assert_ne!((a.parameters.hash_seed, a.token_keys), (b.parameters.hash_seed, b.token_keys));
    assert_eq!(a.roster.member(quorate_protocol::types::NodeId::new(3)).unwrap().name, "n1");
    assert_eq!(Layout::verified(&a.roster, a.parameters, a.layout).unwrap().id(), a.layout);
}

#[test]
fn existing_spec_is_reused_only_if_it_matches() {
    let plan = check(NODES).unwrap();
    let waiting = [state(1, None), state(2, None), state(3, None)];
    let (a, b) = (
        plan.cluster_spec(ClusterId::new(7), &waiting).unwrap(),
        plan.cluster_spec(ClusterId::new(7), &waiting).unwrap(),
    );
    let partly = [state(1, None), state(2, Some(a.clone())), state(3, None)];
    assert_eq!(plan.cluster_spec(ClusterId::new(7), &partly).unwrap(), a);
    let two = [state(1, Some(b.clone())), state(2, Some(a.clone())), state(3, None)];
    let error = plan.cluster_spec(ClusterId::new(7), &two).unwrap_err().to_string();
    assert!(error.contains(&a.layout.to_string()) && error.contains(&b.layout.to_string()), "{error}");
    let other = check(&format!("{NODES} --partitions 128")).unwrap();
    let error = other.cluster_spec(ClusterId::new(7), &partly).unwrap_err().to_string();
    assert!(error.contains("partitions (currently 64)") && error.contains("nothing was changed"), "{error}");
}

#[test]
fn duplicate_node_is_rejected() {
    let plan = check(NODES).unwrap();
    let error = plan.cluster_spec(ClusterId::new(7), &[state(1, None), state(1, None), state(2, None)]).unwrap_err();
    assert!(error.to_string().contains("duplicate node ID"), "{error}");
}

#[test]
fn partition_count_follows_grow_to_and_is_optional_on_retry() {
    let twenty: Vec<String> = (1..=20).map(|at| format!("n{at}=127.0.0.1:{at}")).collect();
    assert_eq!(check(&twenty.join(" ")).unwrap().partitions, 256);
    let plan = check(&format!("{NODES} --grow-to 100 --table t=lww")).unwrap();
    let created = plan.cluster_spec(ClusterId::new(7), &[state(1, None), state(2, None), state(3, None)]).unwrap();
    assert_eq!(created.parameters.partitions, 1_024);
    let one_lost = [state(1, None), state(2, Some(created.clone())), state(3, Some(created.clone()))];
    assert_eq!(check(NODES).unwrap().cluster_spec(ClusterId::new(7), &one_lost).unwrap(), created);
}

#[test]
fn created_and_added_nodes_get_the_default_weight() {
    let plan = check(NODES).unwrap();
    let roster = plan.roster(&[state(1, None), state(2, None), state(3, None)]).unwrap();
    let created = ClusterMetadata::initial(&roster, Layout::initial(&roster, plan.parameters(1)).unwrap()).unwrap();
    let add = DesiredChange::add_node("n4".to_owned(), ([127, 0, 0, 1], 4).into());
    let grown = add.apply(&created, &[state(4, None)], "ann").unwrap().unwrap();
    let weights: Vec<u32> = grown.roster().members().iter().map(|member| member.weight).collect();
    assert_eq!(weights, [DEFAULT_WEIGHT; 4]);
}
