//! The choice of an item's coordinator if each owner is in another site.

use super::*;

/// A scenario with the item's three owners, and a fourth node in the site of the last owner.
struct Sites {
    scenario: Scenario,
    owners: [usize; 3],
    non_owner: usize,
}

impl Sites {
    fn new() -> Self {
        let mut scenario = Scenario::new(TestCluster::new(4, 3, Durability::Os));
        let layout = &scenario.cluster.views[0].layout;
        let partition = partition_of(KeyHash::of(&scenario.k, layout.parameters().hash_seed), layout.partition_bits());
        let owners = scenario.cluster.owners(partition);
        let owners = [0, 1, 2].map(|slot| usize::from(owners[slot]));
        let non_owner = ALL.into_iter().find(|node| !owners.contains(node)).unwrap();
        let site = |node| if node == non_owner { owners[2] } else { node };
        for (from, to) in ALL.into_iter().flat_map(|from| ALL.map(|to| (from, to))) {
            let min_rtt = Duration::from_millis(if site(from) == site(to) { 0 } else { 30 });
            let shard = scenario.cluster.nodes[from].shard.as_mut().unwrap();
            shard.set_link_stats(PeerIndex::new(to.try_into().unwrap()), LinkStats { min_rtt, bytes_per_second: 0 });
        }
        Self { scenario, owners, non_owner }
    }

    /// Writes through the HTTP API of node `at`, and returns the node that coordinated the write.
    fn write(&mut self, at: usize) -> usize {
        let scenario = &mut self.scenario;
        let request = scenario.request(Condition::None, Change::add(1));
        scenario.cluster.network.clear();
        let id = scenario.cluster.send_with_header(at, Kind::Update, request.to_body().into(), Header::as_unrouted);
        let forwarded = scenario.cluster.network.iter().find(|packet| packet.frame.kind() == Some(Kind::Update));
        let coordinator = forwarded.map_or(at, |packet| packet.to);
        decision(scenario.finish(id, &ALL));
        coordinator
    }

    /// Lets the first owner take the item's ballot, unnoticed by the last one.
    fn take_ballot(&mut self) {
        self.scenario.add(self.owners[0], &self.owners[..2]).unwrap();
    }
}

#[test]
fn item_is_coordinated_in_the_site_of_the_caller() {
    let mut sites = Sites::new();
    for owner in sites.owners {
        assert_eq!(sites.write(owner), owner);
    }
    assert_eq!(sites.write(sites.non_owner), sites.owners[2]);
}

#[test]
fn site_that_is_outbid_twice_uses_the_first_owner_for_a_while() {
    let mut sites = Sites::new();
    let [first, _, last] = sites.owners;
    sites.write(last);
    for _ in 0..2 {
        sites.take_ballot();
        assert_eq!(sites.write(last), last);
    }
    assert_eq!(sites.write(last), first);
    assert_eq!([0; 3].map(|_| sites.write(sites.non_owner)), [last, last, first]);

    sites.scenario.cluster.jump_time(Duration::from_secs(11));
    assert_eq!([last, sites.non_owner].map(|at| sites.write(at)), [last, last]);
}
