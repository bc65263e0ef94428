//! How far a change is, in words: one line for all of it, one for each thing that somebody may have to do.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::ring::Charter;
use quorate_protocol::types::NodeId;
use quorate_shard::ABSENT_AFTER;

use super::super::super::units;
use super::super::data_loss;
use super::super::label::{label_of, labels_of};
use super::state::{ChangeProgress, Outside, Pending};

/// Partitions that are shown one by one.
const SHOWN_MAX: usize = 8;

/// What only who looks again and again can tell.
#[derive(Debug, Default)]
pub(super) struct Trend {
    /// Bytes that came, and in what time.
    pub(super) pace: Option<(u64, Duration)>,
    /// For how long members have not answered.
    pub(super) silent: BTreeMap<NodeId, Duration>,
}

impl ChangeProgress {
    pub(super) fn to_text(&self, charter: &Charter, trend: &Trend) -> String {
        let mut lines = vec![self.summary(charter, trend.pace)];
        if !self.is_done() {
            lines.extend(self.moves(charter));
        }
        lines.extend(self.goers(charter));
        lines.extend(self.silent.iter().map(|node| self.silence(charter, *node, trend.silent.get(node))));
        lines.extend(self.outside.iter().map(|(node, why)| stranger(charter, *node, *why)));
        lines.join("\n") + "\n"
    }

    fn summary(&self, charter: &Charter, pace: Option<(u64, Duration)>) -> String {
        let layout = charter.layout();
        let by = if layout.author().is_empty() { String::new() } else { format!(" by {}", layout.author()) };
        let mut words = vec![format!("layout {}{by}: ", layout.id())];
        if self.is_done() {
            words.push("every copy is where it should be".to_owned());
            return words.concat();
        }
        let begun = self.pending.iter().filter(|pending| pending.begun).count();
        words.push(match self.copies {
            0 => "not done yet".to_owned(),
            copies => format!(
                "{} of {copies} copies moved, {begun} under way, {} wait; {} of {}",
                self.moved(),
                self.pending.len() - begun,
                units::bytes(self.bytes_there),
                units::bytes(self.bytes)
            ),
        });
        if let Some((bytes, time)) = pace.filter(|(bytes, _)| *bytes > 0) {
            let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
            let rate = (bytes.saturating_mul(1_000) / millis).max(1);
            let left = Duration::from_secs((self.bytes - self.bytes_there) / rate);
            words.push(format!(", {}/s, about {} left", units::bytes(rate), units::age(left)));
        }
        if layout.is_paused() {
            words.push("; paused: `quorate cluster resume` goes on".to_owned());
        }
        words.concat()
    }

    /// Partitions on the move, and what holds them up.
    fn moves(&self, charter: &Charter) -> Vec<String> {
        let (register, layout) = (charter.register(), charter.layout());
        let gone = layout.nodes().iter().filter(|node| register.gone(**node).is_some());
        let mut lines: Vec<String> = gone
            .map(|node| {
                format!(
                    "{} is gone, and the layout still gives it partitions; `quorate cluster change` plans it anew",
                    label_of(register, *node)
                )
            })
            .collect();
        if self.mourning > 0 {
            let mut dead: Vec<String> = data_loss::unaccepted(register).map(|node| label_of(register, node)).collect();
            dead.sort_unstable();
            lines.push(format!(
                "{} partitions wait: half of their copies or more were given up ({}), and what only those had is lost; \
                 to accept that: `quorate cluster change --remove {} --dead --accept-loss`",
                self.mourning,
                dead.join(" and "),
                dead.join(" --remove ")
            ));
        }
        for Pending { partition, to, begun, waits_for } in self.pending.iter().take(SHOWN_MAX) {
            let what = if *begun { "copying" } else { "waits" };
            let whom = match waits_for.is_empty() {
                true => String::new(),
                false => format!("; {} to come", labels_of(register, waits_for.iter().copied())),
            };
            lines.push(format!("{partition} -> {}   {what}{whom}", label_of(register, *to)));
        }
        if self.pending.len() > SHOWN_MAX {
            lines.push(format!("and {} more", self.pending.len() - SHOWN_MAX));
        }
        if self.unsettled > 0 {
            lines.push(format!("{} partitions: their owners have yet to agree, or to answer", self.unsettled));
        }
        if self.given_back > 0 {
            lines.push(format!("{} copies are given back by nodes that do not own them any more", self.given_back));
        }
        lines
    }

    /// Members that are to go, or have gone.
    fn goers(&self, charter: &Charter) -> Vec<String> {
        let register = charter.register();
        let leaving = self.leaving.iter().map(|leaving| {
            let has = match self.silent.contains(&leaving.node) {
                true => "and does not say what it still has".to_owned(),
                false => format!("and has {} copies and {} hints to give away", leaving.copies, leaving.hints),
            };
            format!("{} is leaving, {has}", label_of(register, leaving.node))
        });
        let left = self
            .left
            .iter()
            .map(|node| format!("{} holds nothing any more and has left; stop it", label_of(register, *node)));
        leaving.chain(left).collect()
    }

    fn silence(&self, charter: &Charter, node: NodeId, since: Option<&Duration>) -> String {
        let name = label_of(charter.register(), node);
        let since = since.filter(|since| since.as_secs() > 0);
        let when = match since.map(|since| ABSENT_AFTER.saturating_sub(*since)) {
            None => " after a minute".to_owned(),
            Some(left) if left.as_secs() > 0 => format!(" in about {}", units::age(left)),
            Some(_) => String::new(),
        };
        let since = since.map(|since| format!(" since {}", units::age(*since))).unwrap_or_default();
        let waits = match self.is_done() {
            true => String::new(),
            false => format!(": what waits for it goes on without it{when}, where others have it"),
        };
        format!(
            "{name} does not answer{since}{waits}; is it lost for good: `quorate cluster change --remove {name} --dead`"
        )
    }
}

/// A member that answers, and has no part in the cluster.
fn stranger(charter: &Charter, node: NodeId, why: Outside) -> String {
    let (name, layout) = (label_of(charter.register(), node), charter.layout().id());
    let address = charter.register().member(node).map(|member| member.address.to_string()).unwrap_or_default();
    let why = match why {
        Outside::Waits => "has an empty disk, and waits; it joins",
        Outside::Elsewhere => {
            "belongs to another cluster; stop it, empty its data directory, start it again, and it joins"
        }
    };
    format!("{name} {why} with `quorate cluster change --add {name}={address} --commit {layout}`")
}
