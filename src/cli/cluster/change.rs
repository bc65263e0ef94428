//! `quorate cluster change`, `pause`, `resume` and `undo`: other members, other shares.
//!
//! ```text
//!   the command line is the whole plan -> its layout has a name -> that name is the consent (--commit)
//! ```
//!
//! Members learn of the change first, the nodes that join after that: a plan that nobody has committed is then known
//! nowhere. The same command again finishes what was begun, and is success when there is nothing left to do.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use quorate_client::Control;
use quorate_pki::{Credentials, Role};
use quorate_protocol::ring::Charter;
use quorate_protocol::wire::NodeState;

use super::super::connection::{Contact, block_on};
use super::super::exit_code::Outcome;
use super::super::output;
use super::admin::{MemberArgs, charter_of, dial_any};
use super::desired::Wish;
use super::diff::newest_change;
use super::members::{ask_all, spread, tell_all};
use super::name_value::Named;
use super::plan::plan;
use super::progress::settled_by;
use super::{data_loss, desired};

/// Add and remove nodes, or give them another share, while the cluster serves.
///
/// Without --commit nothing is changed: it shows what would move. Partitions then move one after the other, each with
/// all of its copies all the time; `quorate cluster progress` follows them. Safe to repeat.
#[derive(Debug, Args)]
pub(super) struct ChangeArgs {
    #[command(flatten)]
    wish: Wish,
    /// Do it, if the plan still has this name.
    #[arg(long, value_name = "LAYOUT")]
    commit: Option<Name>,
    #[command(flatten)]
    member: MemberArgs,
}

/// Begin no more moves. What is being taken over is finished first: it takes seconds.
#[derive(Debug, Args)]
pub(super) struct PauseArgs {
    #[command(flatten)]
    member: MemberArgs,
}

/// Go on after a pause.
#[derive(Debug, Args)]
pub(super) struct ResumeArgs {
    #[command(flatten)]
    member: MemberArgs,
}

/// Give everything back to the owners of before the last change. Nodes that it added stay members, without partitions.
///
/// Not after a pause: the owners of before the change are not known any more then.
#[derive(Debug, Args)]
pub(super) struct UndoArgs {
    #[command(flatten)]
    member: MemberArgs,
}

/// A layout as people name it: `2-9f3c01aa5b2d7e10`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Name(String);

impl FromStr for Name {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_name = text.split_once('-').is_some_and(|(number, hash)| {
            number.parse::<u32>().is_ok() && hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
        });
        if is_name {
            Ok(Self(text.to_owned()))
        } else {
            Err("it is in the last line of the plan, such as 2-9f3c01aa5b2d7e10")
        }
    }
}

impl Name {
    /// Its place in the line of changes.
    fn number(&self) -> u32 {
        self.0.split_once('-').and_then(|(number, _)| number.parse().ok()).unwrap_or_default()
    }
}

impl PauseArgs {
    pub(super) fn run(self, contact: &Contact) -> anyhow::Result<Outcome> {
        follow_up(self.member, contact, |now, author| desired::paused(now, true, author))
    }
}

impl ResumeArgs {
    pub(super) fn run(self, contact: &Contact) -> anyhow::Result<Outcome> {
        follow_up(self.member, contact, |now, author| desired::paused(now, false, author))
    }
}

impl UndoArgs {
    pub(super) fn run(self, contact: &Contact) -> anyhow::Result<Outcome> {
        follow_up(self.member, contact, |now, author| desired::undone(now, author).map(Some))
    }
}

/// A change that needs no plan.
fn follow_up(
    member: MemberArgs,
    contact: &Contact,
    next: impl FnOnce(&Charter, &str) -> anyhow::Result<Option<Charter>>,
) -> anyhow::Result<Outcome> {
    let (nodes, credentials, timeout) = member.resolve(contact)?;
    block_on(async {
        let control = dial_any(&nodes, &credentials, timeout).await?;
        let now = charter_of(&control).await?;
        let text = match next(&now, author_of(&credentials)?)? {
            None => format!("layout {} is like that already\n", now.layout().id()),
            Some(next) => {
                let then = control.change(now.layout().id(), &next).await?;
                let known = spread(&then, &tell_all(now.layout().id(), &then, &credentials, timeout).await)?;
                format!("layout {} is {known}; follow it with `quorate cluster progress`\n", then.layout().id())
            }
        };
        control.close().await;
        output::print(text.as_bytes())?;
        Ok(Outcome::Done)
    })
}

fn author_of(credentials: &Credentials) -> anyhow::Result<&str> {
    match &credentials.identity().role {
        Role::Admin(name) => Ok(name),
        other => bail!("a cluster is changed by administrators, and the certificate is of {other}"),
    }
}

/// Runs `change`.
pub(super) fn run(args: ChangeArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    let (nodes, credentials, timeout) = args.member.resolve(contact)?;
    let consent = args.commit.map_or(Consent::None, Consent::To);
    block_on(change(&args.wish, &consent, (nodes, credentials, timeout)))
}

/// Shows what a change moves, and does it.
pub(in crate::cli) fn change_now(wish: &Wish, contact: &Contact) -> anyhow::Result<()> {
    let options = contact.options(None)?;
    let member = (options.nodes, options.credentials, options.timeouts.request);
    block_on(change(wish, &Consent::Whatever, member)).map(drop)
}

/// Fails unless a member answers.
pub(in crate::cli) fn check_that_it_runs(contact: &Contact) -> anyhow::Result<()> {
    let options = contact.options(None)?;
    block_on(async {
        dial_any(&options.nodes, &options.credentials, options.timeouts.request).await?.close().await;
        Ok(())
    })
}

/// To what an administrator has agreed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Consent {
    /// To nothing yet: the plan is shown.
    None,
    /// To the plan that has this name.
    To(Name),
    /// To what the command line says.
    Whatever,
}

async fn change(
    wish: &Wish,
    consent: &Consent,
    (nodes, credentials, timeout): (Vec<SocketAddr>, Credentials, Duration),
) -> anyhow::Result<Outcome> {
    let control = dial_any(&nodes, &credentials, timeout).await?;
    let now = charter_of(&control).await?;
    let newcomers = greet(&wish.add, &credentials, timeout).await?;
    let states: Vec<NodeState> = newcomers.iter().map(|newcomer| newcomer.state.clone()).collect();
    let next = wish.follow(&now, &states, author_of(&credentials)?)?;
    if let (Some(next), Consent::To(name)) = (&next, consent) {
        check_name(name, &now, next)?;
    }
    let mut text = match &next {
        Some(next) => preview(wish, &now, next, &credentials, timeout).await?,
        None => format!("layout {} is like that already\n", now.layout().id()),
    };
    let joining: Vec<&Newcomer> = newcomers.iter().filter(|newcomer| newcomer.state.creation.is_none()).collect();
    if *consent == Consent::None {
        if next.is_some() || !joining.is_empty() {
            let wanted = next.as_ref().unwrap_or(&now).layout().id();
            writeln!(text, "nothing was changed; to do it, the same again with  --commit {wanted}")?;
        }
        output::print(text.as_bytes())?;
        return Ok(Outcome::Done);
    }
    if next.is_some() && *consent != Consent::Whatever {
        // It was shown when it got its name.
        text.clear();
    }
    let then = match &next {
        Some(next) => control.change(now.layout().id(), next).await?,
        None => now.clone(),
    };
    let creation = control.state().await?.creation.context("the member has forgotten its cluster")?;
    for newcomer in joining {
        let joined = newcomer.control.join(&creation, &then).await;
        joined.with_context(|| format!("{} did not join; run the same command again", newcomer.name))?;
        writeln!(text, "{} is a member now", newcomer.name)?;
    }
    let known = spread(&then, &tell_all(now.layout().id(), &then, &credentials, timeout).await)?;
    writeln!(text, "layout {} is {known}; follow it with `quorate cluster progress`", then.layout().id())?;
    for newcomer in newcomers {
        newcomer.control.close().await;
    }
    control.close().await;
    output::print(text.as_bytes())?;
    Ok(Outcome::Done)
}

/// What the change would do. An error when there is no room for it, or when it would lose what nobody has accepted.
async fn preview(
    wish: &Wish,
    now: &Charter,
    next: &Charter,
    credentials: &Credentials,
    timeout: Duration,
) -> anyhow::Result<String> {
    let (before, after) = (now.roster(), next.roster());
    // Those who are given up may live.
    let dead = before.members().iter().filter(|member| after.member(member.id).is_none());
    let told = ask_all(after.members().iter().chain(dead), credentials, timeout).await;
    if wish.dead {
        data_loss::refuse(now, next.register(), &settled_by(now.layout(), &told))?;
    }
    plan(now, next, &told)
}

/// Whether the plan is still the one to which somebody agreed.
fn check_name(agreed: &Name, now: &Charter, next: &Charter) -> anyhow::Result<()> {
    let wanted = next.layout().id();
    let reason = match agreed.number() <= now.layout().id().number() {
        true => format!("for {} came before it", newest_change(now)),
        false => format!("and {} that of another command line", agreed.0),
    };
    ensure!(
        wanted.to_string() == agreed.0,
        "the plan is {wanted} by now, {reason}; nothing was changed: look at it again, without --commit"
    );
    Ok(())
}

/// A node that is to be added.
struct Newcomer {
    name: String,
    state: NodeState,
    control: Control,
}

/// A session with each node that is to be added. Changes nothing.
async fn greet(
    wanted: &[Named<SocketAddr>],
    credentials: &Credentials,
    timeout: Duration,
) -> anyhow::Result<Vec<Newcomer>> {
    let mut newcomers = Vec::new();
    for Named { name, value } in wanted {
        let control = Control::dial(credentials, *value, timeout).await;
        let control = control.with_context(|| format!("nothing was changed: {name} does not answer"))?;
        let state = control.state().await?;
        ensure!(
            control.hello().can_move(),
            "nothing was changed: {name} runs a program that partitions cannot be moved to; upgrade it first"
        );
        newcomers.push(Newcomer { name: name.clone(), state, control });
    }
    Ok(newcomers)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::{Layout, Member, Parameters, Roster, Seat};
    use quorate_protocol::types::NodeId;

    use super::*;

    /// The same nodes, of which the first gets another weight.
    fn weighed(from: &Charter, weight: u32, author: &str) -> Charter {
        let mut seats: Vec<Seat> = from.layout().seats().to_vec();
        seats[0].weight = weight;
        let layout = from.layout().next(seats, Vec::new(), author).unwrap();
        from.next(from.register().clone(), layout).unwrap()
    }

    #[test]
    fn plan_that_has_another_name_by_now_says_who_changed_what() {
        let member = |id: u16| Member {
            id: NodeId::new(id.into()),
            name: format!("n{id}"),
            zone: String::new(),
            weight: 1,
            address: ([127, 0, 0, 1], id).into(),
        };
        let roster = Roster::new((1..4).map(member).collect()).unwrap();
        let parameters = Parameters { partitions: 4, replicas: 3, hash_seed: 1 };
        let first = Charter::first(&roster, Layout::first(&roster, parameters).unwrap()).unwrap();
        let name = |plan: &Charter| Name(plan.layout().id().to_string());
        let seen = weighed(&first, 2, "ann");
        check_name(&name(&seen), &first, &seen).unwrap();
        let bobs = weighed(&first, 3, "bob");
        let error = check_name(&name(&seen), &bobs, &weighed(&bobs, 2, "ann")).unwrap_err().to_string();
        assert!(
            error.contains(&format!("for {} by bob (n1 with weight 3) came before it", bobs.layout().id())),
            "{error}"
        );
        let error = check_name(&name(&seen), &first, &weighed(&first, 9, "ann")).unwrap_err().to_string();
        assert!(error.contains("another command line") && error.contains("nothing was changed"), "{error}");
    }
}
