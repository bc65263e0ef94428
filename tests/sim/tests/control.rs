//! Scenarios that are aimed at the control state machine.

use quorate_protocol::control::ControlBug;
use quorate_sim::{Overrides, SimBug, SimStats};

use crate::{run_passing, total};

/// Runs the scenario of `bug` without the bug.
fn run_scenario(bug: ControlBug, seeds: std::ops::Range<u64>) -> SimStats {
    total(&run_passing(seeds, &Overrides { bug: Some(SimBug::Control(bug)), control: true, ..Overrides::default() }))
}

fn with_faults(faults: &str) -> Overrides {
    Overrides { faults: Some(faults.parse().unwrap()), ..Overrides::default() }
}

#[test]
#[ignore = "check"]
fn i52_nodes_that_rejoin_through_a_removed_seed_stay_quarantined() {
    let stats = run_scenario(ControlBug::OneSourceEndsQuarantine, 0..8);
    assert!(stats.misled_rejoins > 8 && stats.rejected_seeds > 0 && stats.confirmations > 8, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i45_written_off_node_keeps_its_data_during_a_majority_loss() {
    let stats = run_scenario(ControlBug::CompleteDespiteMajorityLoss, 0..6);
    assert!(stats.returns_during_majority_loss > 2, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn healing_replaces_a_node_whose_disk_hangs() {
    let stats = total(&run_passing(0..8, &Overrides { nodes: Some(5), ..with_faults("Outage,HangDisk") }));
    assert!(stats.layouts_without_failed_disk > 2, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn crash_at_each_kind_of_write_causes_no_violation() {
    let moves = Overrides { nodes: Some(5), watchers: Some(2), ..with_faults("CrashAtWrite,ChangeLayout,LoseDisk") };
    let outages = Overrides { nodes: Some(6), ..with_faults("CrashAtWrite,LongOutage") };
    let mut stats = total(&run_passing(0..8, &moves));
    stats.add(&total(&run_passing(0..16, &outages)));
    assert!(!stats.crashes_at_writes.contains(&0) && stats.departures > 0, "{stats:?}");
}
