//! The comparison of settings between nodes.

use std::collections::BTreeMap;
use std::fmt;

use quorate_protocol::settings::Setting;
use quorate_protocol::wire::NodeStatus;

/// One setting that should be the same on all nodes, with the names of the nodes that have each value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComparedSetting {
    /// The name of the setting.
    pub name: String,
    /// The names of the nodes by value.
    pub nodes: BTreeMap<String, Vec<String>>,
}

impl ComparedSetting {
    /// Returns whether the nodes have different values.
    #[must_use]
    pub fn differs(&self) -> bool {
        self.nodes.len() > 1
    }
}

impl fmt::Display for ComparedSetting {
    /// Writes the common value, or each value with its nodes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |(value, nodes): (&String, &Vec<String>)| match self.differs() {
            true => format!("{value} on {}", nodes.join(", ")),
            false => value.clone(),
        };
        f.write_str(&self.nodes.iter().map(describe).collect::<Vec<_>>().join("; "))
    }
}

/// Compares the cluster settings and the compared node settings of the named nodes.
pub fn compare<'a>(nodes: impl IntoIterator<Item = (&'a str, &'a NodeStatus)>) -> Vec<ComparedSetting> {
    let mut settings: Vec<ComparedSetting> = Vec::new();
    for (node, status) in nodes {
        for (name, value) in values(status) {
            match settings.iter_mut().find(|setting| setting.name == name) {
                Some(setting) => setting.nodes.entry(value).or_default().push(node.to_owned()),
                None => settings.push(ComparedSetting { name, nodes: [(value, vec![node.to_owned()])].into() }),
            }
        }
    }
    settings
}

/// Returns the name and value of each setting in a status report that should be the same on all nodes.
#[must_use]
pub fn values(status: &NodeStatus) -> Vec<(String, String)> {
    let entry = |setting: Setting, value| (setting.to_string(), setting.format(value));
    let durability = ("durability".to_owned(), status.durability.clone());
    let settings = &status.settings;
    let cluster = settings
        .effective
        .iter()
        .flat_map(|effective| Setting::ALL.map(|setting| entry(setting, effective.get(setting))));
    cluster.chain([durability]).chain(settings.compared.iter().cloned()).collect()
}
