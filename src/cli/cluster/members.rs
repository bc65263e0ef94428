//! Asking and telling all members at once. Whoever does not answer in time has said nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use quorate_client::Control;
use quorate_pki::Credentials;
use quorate_protocol::ring::{Charter, Layout, LayoutId, Member, Parameters};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{NodeMoves, NodeStatus};
use tokio::task::JoinSet;

use super::label::labels_of;

/// What a member says of itself; nothing while it does not answer.
#[derive(Debug, Default)]
pub(super) struct Told {
    pub(super) status: Option<NodeStatus>,
    pub(super) moves: Option<NodeMoves>,
    /// Those of its cluster; none while it waits for one.
    pub(super) parameters: Option<Parameters>,
}

impl Told {
    /// Whether it belongs to the cluster of this layout. Every cluster draws a hash seed of its own.
    pub(super) fn is_of(&self, layout: &Layout) -> bool {
        self.parameters == Some(layout.parameters())
    }
}

/// Asks each how it is, and what it has.
pub(super) async fn ask_all(
    members: impl Iterator<Item = &Member>,
    credentials: &Credentials,
    timeout: Duration,
) -> BTreeMap<NodeId, Told> {
    let mut asking = JoinSet::new();
    for member in members {
        let (member, credentials) = (member.clone(), credentials.clone());
        asking.spawn(async move {
            let asked = async {
                let control = dial(&member, &credentials, timeout).await?;
                let status = control.status().await.ok()?;
                let parameters = control.state().await.ok()?.creation.map(|creation| creation.parameters);
                let told = Told { status: Some(status), moves: control.moves().await.ok(), parameters };
                control.close().await;
                Some(told)
            };
            (member.id, asked.await.unwrap_or_default())
        });
    }
    asking.join_all().await.into_iter().collect()
}

/// Tells each what is wanted in place of the layout that is expected, and asks what it goes by then. Gossip would tell
/// them too, a little later.
pub(super) async fn tell_all(
    expected: LayoutId,
    wanted: &Charter,
    credentials: &Credentials,
    timeout: Duration,
) -> BTreeMap<NodeId, Option<Charter>> {
    let mut telling = JoinSet::new();
    for member in wanted.roster().members() {
        let (member, credentials, wanted) = (member.clone(), credentials.clone(), wanted.clone());
        telling.spawn(async move {
            let told = async {
                let control = dial(&member, &credentials, timeout).await?;
                let charter = match control.change(expected, &wanted).await {
                    Ok(charter) => Some(charter),
                    Err(_) => control.charter().await.ok(),
                };
                control.close().await;
                charter
            };
            (member.id, told.await)
        });
    }
    telling.join_all().await.into_iter().collect()
}

/// A session with a member. Another node may have its address by now.
async fn dial(member: &Member, credentials: &Credentials, timeout: Duration) -> Option<Control> {
    let control = Control::dial(credentials, member.address, timeout).await.ok()?;
    if control.node() == Some(member.id) {
        return Some(control);
    }
    control.close().await;
    None
}

/// `known to 3 of 4 members, not yet to n2`; an error when another layout is followed, which was made by somebody who
/// did not know of this one.
pub(super) fn spread(wanted: &Charter, told: &BTreeMap<NodeId, Option<Charter>>) -> anyhow::Result<String> {
    let layout = wanted.layout();
    let heard = |charter: &&Charter| charter.layout().parameters() == layout.parameters();
    let newest = told.values().flatten().filter(heard).map(Charter::layout).max_by_key(|layout| layout.id());
    if let Some(newest) = newest {
        ensure!(
            newest.id() <= layout.id() || newest.parent() == layout.id(),
            "layout {} is overtaken by {}, by {}; plan again",
            layout.id(),
            newest.id(),
            newest.author()
        );
    }
    let knows = |charter: &Option<Charter>| {
        charter.as_ref().filter(heard).is_some_and(|charter| charter.layout().id() >= layout.id())
    };
    let missing: Vec<NodeId> = told.iter().filter(|(_, charter)| !knows(charter)).map(|(node, _)| *node).collect();
    let text = format!("known to {} of {} members", told.len() - missing.len(), told.len());
    Ok(match missing.is_empty() {
        true => text,
        false => format!("{text}, not yet to {}", labels_of(wanted.register(), missing)),
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::{Roster, Seat};

    use super::*;

    fn cluster() -> Charter {
        let member = |id: u16| Member {
            id: NodeId::new(id.into()),
            name: format!("n{id}"),
            zone: String::new(),
            weight: 1,
            address: ([127, 0, 0, 1], id).into(),
        };
        let roster = Roster::new((1..4).map(member).collect()).unwrap();
        let parameters = Parameters { partitions: 4, replicas: 3, hash_seed: 1 };
        Charter::first(&roster, Layout::first(&roster, parameters).unwrap()).unwrap()
    }

    /// What an administrator wants who gives the first node this weight.
    fn changed(from: &Charter, weight: u32, author: &str) -> Charter {
        let mut seats: Vec<Seat> = from.layout().seats().to_vec();
        seats[0].weight = weight;
        let layout = from.layout().next(seats, Vec::new(), author).unwrap();
        from.next(from.register().clone(), layout).unwrap()
    }

    fn told(charters: [Option<&Charter>; 3]) -> BTreeMap<NodeId, Option<Charter>> {
        (1..).map(NodeId::new).zip(charters.map(Option::<&Charter>::cloned)).collect()
    }

    #[test]
    fn administrator_is_told_how_many_know_of_the_change() {
        let now = cluster();
        let wanted = changed(&now, 2, "ann");
        let all = told([Some(&wanted), Some(&wanted), Some(&wanted)]);
        assert_eq!(spread(&wanted, &all).unwrap(), "known to 3 of 3 members");
        let some = told([Some(&wanted), Some(&now), None]);
        assert_eq!(spread(&wanted, &some).unwrap(), "known to 1 of 3 members, not yet to n2 and n3");
        let later = changed(&wanted, 3, "bob");
        assert!(spread(&wanted, &told([Some(&wanted), Some(&later), None])).unwrap().contains("2 of 3"));
    }

    #[test]
    fn administrator_whose_layout_was_overtaken_is_told_by_whose() {
        let now = cluster();
        let (a, b) = (changed(&now, 2, "ann"), changed(&now, 3, "bob"));
        let (lost, won) = if a.layout().id() < b.layout().id() { (a, b) } else { (b, a) };
        let both = told([Some(&lost), Some(&won), None]);
        let error = spread(&lost, &both).unwrap_err().to_string();
        assert!(
            error.contains(&format!("overtaken by {}, by {}", won.layout().id(), won.layout().author())),
            "{error}"
        );
        assert_eq!(spread(&won, &both).unwrap(), "known to 1 of 3 members, not yet to n1 and n3");
    }
}
