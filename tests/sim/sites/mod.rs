//! Clusters that span several sites: the links between the sites, their faults, and scripted scenarios.
//!
//! | Module | Contents |
//! |---|---|
//! | `options` | The sites of a run, and the choice of a scenario |
//! | `wan` | The rate and the send queues of the links between sites |
//! | `client` | The clients of the scripted scenarios |
//! | `script` | The steps of those scenarios, and the checks of their cost |

pub(crate) mod client;
pub(crate) mod options;
pub(crate) mod script;
pub(crate) mod wan;

use self::options::{MBIT_CHOICES, RTT_MS_CHOICES};
use crate::cluster::SimCluster;
use crate::event::SimEvent;
use crate::{nemesis, process};

/// The rate of all links after the faults have ended, in Mbit/s. The deadlines of the final checks assume a fast
/// network.
const HEALED_MBIT: u64 = 1_000;

/// Returns the nodes of a site.
fn nodes_in(sim: &SimCluster, site: u16) -> Vec<u16> {
    (0..sim.options.nodes).filter(|node| sim.options.sites.site_of(*node) == site).collect()
}

/// Cuts a site off from the others for `duration_ns`.
fn cut_off(sim: &mut SimCluster, site: u16, duration_ns: u64) {
    let inside = nodes_in(sim, site);
    let outside = (0..sim.options.nodes).filter(|node| !inside.contains(node));
    let cuts = outside.flat_map(|far| inside.iter().flat_map(move |near| [(*near, far), (far, *near)])).collect();
    nemesis::cut_for(sim, cuts, duration_ns);
}

/// Injects [`Fault::LoseSite`](crate::Fault::LoseSite) at the site of `node_idx`.
pub(crate) fn lose_site(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    let site = sim.options.sites.site_of(node_idx);
    if sim.nemesis_rng.chance(700_000) {
        return cut_off(sim, site, duration_ns);
    }
    for node in nodes_in(sim, site) {
        process::stop(sim, node, "its site is lost");
        sim.events.push(sim.now + duration_ns, SimEvent::Start { node });
    }
}

/// Injects [`Fault::ChangeSiteLink`](crate::Fault::ChangeSiteLink) between the sites of two nodes.
pub(crate) fn change_link(sim: &mut SimCluster, one: u16, other: u16) {
    let sites = [one, other].map(|node| sim.options.sites.site_of(node));
    if sites[0] != sites[1] {
        let rtt_ms = sim.nemesis_rng.pick(&RTT_MS_CHOICES);
        let mbit = sim.nemesis_rng.pick(&MBIT_CHOICES);
        sim.log(|| format!("the link between the sites {sites:?} now has {rtt_ms} ms and {mbit} Mbit/s"));
        sim.network.wan.set_link(sites, rtt_ms, mbit);
        for from in nodes_in(sim, sites[0]) {
            for to in nodes_in(sim, sites[1]) {
                wan::report_link(sim, from, to);
                wan::report_link(sim, to, from);
            }
        }
    }
}

/// Makes all links fast. Their distances remain.
pub(crate) fn heal(sim: &mut SimCluster) {
    sim.network.wan.set_all_rates(HEALED_MBIT);
}
