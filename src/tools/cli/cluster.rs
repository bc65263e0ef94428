//! `quorate cluster` and its `create` subcommand, which bootstraps a cluster from uninitialized nodes.
//!
//! `create` reads the state of every node before it changes anything. If a node already has a cluster spec from an
//! incomplete attempt, the other nodes receive that spec, so repeating the command completes the bootstrap. If the
//! existing spec does not match the arguments, nothing is changed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::str::FromStr;
use std::time::Duration;

use accept_loss::AcceptLossArgs;
use admin::AdminArgs;
pub(super) use admin::{MemberArgs, dial_any};
use anyhow::{Context as _, bail, ensure};
use change::{ChangeArgs, PauseArgs, ResumeArgs, UndoArgs};
pub(super) use change::{change_unconfirmed, ensure_reachable};
use clap::{Args, Subcommand};
use deadline::{Deadline, Expired};
pub(super) use desired::DesiredChange;
use enable_formats::EnableFormatsArgs;
use futures_util::future::{join_all, try_join_all};
pub(super) use members::Members;
pub(super) use name_value::NameValue;
use name_value::last_value;
use progress::ProgressArgs;
use quorate_client::{AdminClient, ClientError};
use quorate_config::ByteSize;
use quorate_pki::Credentials;
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::ring::{ClusterMetadata, DEFAULT_WEIGHT, Layout, Member, RingParameters, Roster, partitions_for};
use quorate_protocol::settings::SettingValues;
use quorate_protocol::types::limits::PARTITIONS_MAX;
use quorate_protocol::types::{ClusterId, HostPort, TableName};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{ClusterSpec, NodeDetails, NodeState, NodeStatus, TableRecord};
use quorate_report::findings::Observation;
use quorate_report::member_status::MemberStatus;
use quorate_report::{data_loss, label};
pub(super) use settings::parse_value;
use settings::{Assignment, InitialSettings, SetArgs, SettingsArgs};
use tokens::RotateTokensArgs;

use super::connection::{Connector, block_on};
use super::exit_code::{CommandOutcome, UnknownOutcome, UsageError, is_unknown_outcome};
use super::output;
use super::request::{parse_timeout, replica_count_parser};

mod accept_loss;
mod admin;
mod can_stop;
mod change;
mod deadline;
mod desired;
mod diff;
mod enable_formats;
mod losses;
mod members;
mod name_value;
mod plan;
mod progress;
mod quarantine;
mod reachability;
mod retry;
mod settings;
mod tokens;

/// Create a cluster, change its members and follow rebalancing.
///
/// Changes require an administrator certificate.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    Create(CreateArgs),
    Change(ChangeArgs),
    Settings(SettingsArgs),
    Set(SetArgs),
    Progress(ProgressArgs),
    Pause(PauseArgs),
    Resume(ResumeArgs),
    Undo(UndoArgs),
    RotateTokens(RotateTokensArgs),
    EnableFormats(EnableFormatsArgs),
    CanStop(can_stop::CanStopArgs),
    Losses(losses::LossesArgs),
    AcceptLoss(AcceptLossArgs),
}

/// The lower bound of the default partition count. It is enough for twelve nodes with three replicas.
const DEFAULT_PARTITIONS_MIN: u32 = 64;
/// The count up to which the default rises on large nodes. It is enough for 48 nodes.
const DEFAULT_PARTITIONS_LARGE: u32 = 256;
/// The write buffers that each partition must get for that. With less, small flushes make inserts cost more.
const AMPLE_BUFFER_BYTES: u64 = 2 << 20;
/// The memory of an empty partition, and the least size of a memtable that is worth a file.
const PARTITION_BYTES: u64 = 256 << 10;
/// The interval at which `create` checks whether the nodes are verified.
const VERIFICATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause before `create` connects again to a node that it is checking. A node restarts in a few times as much.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// Create a cluster from running, uninitialized nodes.
///
/// Nothing is changed unless every node can reach the control and shard ports of all the others.
///
/// The command is safe to repeat: existing members are unchanged, and the remaining nodes join. The exit code is 5 if a
/// node has not answered, and may yet join. It is also 5 if the nodes of a new cluster have not confirmed each other's
/// disks within the timeout. Until they have, the cluster does not survive the failure of a node.
///
/// A member that lost its disk does not need this command, because it rejoins through its configured seeds. Listing
/// only empty nodes always creates a new cluster.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name and control address of each member, such as n1=kv1.example.org:7400 or n1=10.0.0.1:7400. It must be the
    /// address that the node advertises.
    #[arg(required = true, value_name = "NAME=ADDR")]
    nodes: Vec<NameValue<HostPort>>,
    /// Replication factor (N), 1 to 7. With fewer than N nodes, every node stores one replica. Reads and writes need a
    /// majority of the replicas by default. `cluster change --replicas` changes N later.
    #[arg(long, default_value = "3", value_name = "N", value_parser = replica_count_parser())]
    replicas: u8,
    /// Number of partitions, a power of two. It cannot be changed later. Default: enough for --grow-to, and at least
    /// 64, 128 or 256, depending on the nodes' memory.
    #[arg(long, value_name = "Q", value_parser = parse_partitions)]
    partitions: Option<u32>,
    /// Expected maximum number of nodes, used to choose the partition count. Default: twice the initial number.
    #[arg(long, value_name = "N", conflicts_with = "partitions")]
    grow_to: Option<u16>,
    /// Failure zone of a node, such as a rack or site. Replicas are placed in distinct zones where possible. May be
    /// repeated.
    #[arg(long = "zone", value_name = "NAME=ZONE", value_parser = name_value::parse_zone)]
    zones: Vec<NameValue<String>>,
    /// Relative share of the data that a node stores. May be repeated. Default: 1.
    #[arg(long = "weight", value_name = "NAME=N")]
    weights: Vec<NameValue<u32>>,
    /// Conflict policy of a table: siblings (the default) keeps all concurrent versions, lww only the latest. May be
    /// repeated.
    #[arg(long = "table", value_name = "TABLE=lww|siblings")]
    tables: Vec<NameValue<ConflictPolicyArg>>,
    /// Cluster setting, as for `quorate cluster set`. May be repeated.
    #[arg(long = "set", value_name = "NAME=VALUE")]
    settings: Vec<Assignment>,
    /// Allow a quorum below a majority. Strict reads can then miss acknowledged writes and return deleted values.
    #[arg(long)]
    allow_stale_reads: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Time limit for the whole command, in addition to --wait. Default and maximum: 60s.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// Check the nodes and print the findings of the layout, such as the failures that it survives, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Retry for this long, such as 5m, while nodes are starting or cannot be reached. Arguments that do not match an
    /// existing cluster fail immediately.
    #[arg(long, default_value = "0s", value_name = "TIME", value_parser = quorate_config::parse_duration)]
    wait: Duration,
}

/// A conflict policy as written on the command line: `lww` or `siblings`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConflictPolicyArg(pub(super) ConflictPolicy);

impl FromStr for ConflictPolicyArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "lww" => Ok(Self(ConflictPolicy::LastWriterWins)),
            "siblings" => Ok(Self(ConflictPolicy::Siblings)),
            _ => Err("expected lww or siblings"),
        }
    }
}

fn parse_partitions(text: &str) -> Result<u32, String> {
    let max = u32::try_from(PARTITIONS_MAX).unwrap_or(u32::MAX);
    match text.parse::<u32>() {
        Ok(count) if count.is_power_of_two() && count <= max => Ok(count),
        _ => Err(format!("expected a power of two from 1 to {max}")),
    }
}

/// The validated arguments of `cluster create`. The node IDs are fetched from the nodes later.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CreatePlan {
    grow_to: Option<u16>,
    members: Vec<PlannedMember>,
    partitions: u32,
    /// Whether `--partitions` was given, in which case an existing cluster must have that partition count.
    partitions_explicit: bool,
    replicas: u8,
    tables: Vec<TableRecord>,
    settings: SettingValues,
    allow_stale_reads: bool,
    /// The administrator's credential flags, for suggested commands.
    admin_flags: String,
    dry_run: bool,
}

/// A node listed in `cluster create`, with its address, zone and weight.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PlannedMember {
    name: String,
    address: HostPort,
    zone: String,
    weight: u32,
}

impl CreateArgs {
    fn validate(&self) -> Result<CreatePlan, UsageError> {
        let require_node = |argument: &str, name: &str| {
            let found = self.nodes.iter().any(|node| node.name == name);
            found
                .then_some(())
                .ok_or_else(|| UsageError(format!("{argument} {name}=...: {name} is not one of the listed nodes")))
        };
        self.zones.iter().try_for_each(|zone| require_node("--zone", &zone.name))?;
        if let Some(NameValue { name, .. }) = self.zones.iter().find(|zone| zone.value.is_empty()) {
            return Err(UsageError(format!("--zone {name}= is empty; name the zone, or omit the flag")));
        }
        self.weights.iter().try_for_each(|weight| require_node("--weight", &weight.name))?;
        let mut tables = BTreeMap::new();
        for NameValue { name, value } in &self.tables {
            let table =
                TableName::new(name.clone().into()).map_err(|error| UsageError::for_argument("--table", &error))?;
            table.require_ordinary("conflict policies").map_err(|error| UsageError::for_argument("--table", &error))?;
            if tables.insert(name.clone(), value.0).is_some_and(|before| before != value.0) {
                return Err(UsageError(format!("--table {name}=... is given twice with different policies")));
            }
        }
        let planned = |node: &NameValue<HostPort>| PlannedMember {
            name: node.name.clone(),
            address: node.value.clone(),
            zone: last_value(&self.zones, &node.name).cloned().unwrap_or_default(),
            weight: last_value(&self.weights, &node.name).copied().unwrap_or(DEFAULT_WEIGHT),
        };
        let nodes = self.grow_to.map_or(2 * self.nodes.len(), usize::from).max(self.nodes.len());
        Ok(CreatePlan {
            grow_to: self.grow_to,
            members: self.nodes.iter().map(planned).collect(),
            partitions: self.partitions.unwrap_or(partitions_for(nodes, self.replicas).max(DEFAULT_PARTITIONS_MIN)),
            partitions_explicit: self.partitions.is_some(),
            admin_flags: self.admin.flags(),
            dry_run: self.dry_run,
            replicas: self.replicas,
            settings: settings::resolve(&self.settings, self.replicas)?,
            allow_stale_reads: self.allow_stale_reads,
            tables: tables.into_iter().map(|(name, policy)| TableRecord { name, policy }).collect(),
        })
    }
}

impl CreatePlan {
    /// Builds the member list of a new cluster. `states` supplies the node IDs, and must have one entry for each of
    /// `self.members`, in the same order.
    fn roster(&self, states: &[NodeState]) -> anyhow::Result<Roster> {
        let member = |(planned, state): (&PlannedMember, &NodeState)| Member {
            id: state.node,
            name: planned.name.clone(),
            zone: planned.zone.clone(),
            weight: planned.weight,
            address: planned.address.clone(),
        };
        Ok(Roster::new(self.members.iter().zip(states).map(member).collect())?)
    }

    /// Returns the cluster definition that `cluster create` sends to all nodes. If a node already has a definition,
    /// that definition is reused. Otherwise a new one is created.
    fn cluster_spec(&self, cluster: ClusterId, states: &[NodeState]) -> anyhow::Result<ClusterSpec> {
        let roster = self.roster(states)?;
        let mut existing = states
            .iter()
            .zip(&self.members)
            .filter_map(|(state, planned)| state.spec.as_ref().map(|spec| (spec, planned.name.as_str())));
        let Some((first, holder)) = existing.next() else { return self.new_spec(cluster, roster) };
        for (other, name) in existing {
            // Token keys may differ during a rotation. The next rotation makes them equal again.
            ensure!(
                *first == ClusterSpec { token_keys: first.token_keys, ..other.clone() },
                "the nodes disagree: {holder} belongs to cluster {} with layout {}, {name} to cluster {} \
                 with layout {}; nothing was changed; check the addresses, and retry if a layout change is still \
                 propagating",
                first.cluster,
                first.layout,
                other.cluster,
                other.layout
            );
        }
        let differences = self.differences(first, cluster, &roster);
        if !differences.is_empty() {
            bail!(
                "{holder} already belongs to cluster {} with layout {}; this command differs in {}; nothing was \
                 changed; correct the arguments to match the existing cluster",
                first.cluster,
                first.layout,
                differences.join(", ")
            );
        }
        Ok(first.clone())
    }

    const fn parameters(&self, hash_seed: u64) -> RingParameters {
        RingParameters { partitions: self.partitions, replicas: self.replicas, hash_seed }
    }

    fn differences(&self, existing: &ClusterSpec, cluster: ClusterId, roster: &Roster) -> Vec<String> {
        let mut out = Vec::new();
        let actual = existing.parameters;
        let wanted = self.parameters(0);
        if existing.cluster != cluster {
            out.push("the cluster ID".to_owned());
        }
        if self.partitions_explicit && actual.partitions != wanted.partitions {
            out.push(format!("partitions (currently {})", actual.partitions));
        }
        // After a layout change, the replication factor, members, weights and zones may differ from the initial ones.
        if actual.replicas != wanted.replicas && existing.layout.major() == 1 {
            out.push(format!("replicas (currently {})", actual.replicas));
        }
        let same = match existing.layout.major() {
            1 => existing.roster == *roster,
            _ => roster
                .members()
                .iter()
                .all(|member| existing.roster.member(member.id).is_some_and(|actual| actual.address == member.address)),
        };
        if !same {
            let members = existing.roster.members().iter();
            let formatted = members.map(member_arguments).collect::<Vec<_>>();
            out.push(format!("members, zones or weights (currently {})", formatted.join(" ")));
        }
        if !self.tables.is_empty() && existing.tables != self.tables {
            let given = table_arguments(&self.tables);
            let original = table_arguments(&existing.tables);
            out.push(format!("tables (given {given}, created with {original})"));
        }
        out
    }

    fn new_spec(&self, cluster: ClusterId, roster: Roster) -> anyhow::Result<ClusterSpec> {
        let mut seed = [0; 8];
        let mut secret = [0; 16];
        getrandom::fill(&mut seed).context("failed to generate a random hash seed")?;
        getrandom::fill(&mut secret).context("failed to generate a random token key")?;
        let parameters = self.parameters(u64::from_be_bytes(seed));
        let first = ClusterSpec::initial(cluster, roster, parameters, secret);
        Ok(ClusterSpec { tables: self.tables.clone(), ..first.context("cannot compute a layout for the given nodes")? })
    }
}

/// Formats a member as arguments of `cluster create`.
fn member_arguments(Member { name, address, zone, weight, .. }: &Member) -> String {
    let zone = if zone.is_empty() { String::new() } else { format!(" --zone {name}={zone}") };
    let weight = if *weight == DEFAULT_WEIGHT { String::new() } else { format!(" --weight {name}={weight}") };
    format!("{name}={address}{zone}{weight}")
}

/// Formats tables as arguments of `cluster create`.
fn table_arguments(tables: &[TableRecord]) -> String {
    let argument = |table: &TableRecord| match table.policy {
        ConflictPolicy::LastWriterWins => format!("--table {}=lww", table.name),
        ConflictPolicy::Siblings => format!("--table {}=siblings", table.name),
    };
    if tables.is_empty() { "no --table".to_owned() } else { tables.iter().map(argument).collect::<Vec<_>>().join(" ") }
}

/// Runs `quorate cluster`.
///
/// # Errors
/// `create` fails without changing anything if a node does not respond or belongs to another cluster.
pub(crate) fn run(command: ClusterCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let args = match command {
        ClusterCommand::Create(args) => args,
        ClusterCommand::Change(args) => return change::run(args, connector),
        ClusterCommand::Settings(args) => return args.run(connector),
        ClusterCommand::Set(args) => return args.run(connector),
        ClusterCommand::Progress(args) => return progress::run(&args, connector),
        ClusterCommand::Pause(args) => return args.run(connector),
        ClusterCommand::Resume(args) => return args.run(connector),
        ClusterCommand::Undo(args) => return args.run(connector),
        ClusterCommand::RotateTokens(args) => return tokens::run(args),
        ClusterCommand::EnableFormats(args) => return enable_formats::run(&args, connector),
        ClusterCommand::CanStop(args) => return can_stop::run(&args, connector),
        ClusterCommand::Losses(args) => return losses::run(&args, connector),
        ClusterCommand::AcceptLoss(args) => return accept_loss::run(&args, connector),
    };
    let plan = args.validate()?;
    let credentials = args.admin.credentials()?;
    let mut is_new = false;
    let deadline = Deadline::start(args.wait, args.timeout);
    block_on(retry::retry_for(args.wait, async || create(&plan, &credentials, deadline, &mut is_new).await))
}

/// Makes one attempt of `cluster create`. `is_new` records whether this or an earlier attempt has found the creation
/// unfinished.
async fn create(
    plan: &CreatePlan,
    credentials: &Credentials,
    deadline: Deadline,
    is_new: &mut bool,
) -> anyhow::Result<CommandOutcome> {
    let (controls, states) = connect_all(plan, credentials, deadline).await?;
    let mut spec = plan.cluster_spec(credentials.cluster(), &states).map_err(retry::PermanentError)?;
    let latest = crate::build_info::format_level();
    let level = controls.iter().map(|control| control.hello().supported_level()).fold(latest, FormatLevel::min);
    if !plan.partitions_explicit && states.iter().all(|state| state.spec.is_none()) {
        let subject = || "the nodes to report their settings; nothing was changed yet".to_owned();
        let details = deadline.wait_for(subject, try_join_all(controls.iter().map(AdminClient::details))).await??;
        fit_partitions(plan, &mut spec, &states, &details).map_err(retry::PermanentError)?;
    }
    let subject = || "the nodes to test each other's ports and report their status; nothing was changed yet".to_owned();
    let (metadata, statuses) = deadline.wait_for(subject, survey(&spec, &controls, &states)).await??;
    let mut report = format!("cluster {}, layout {}\n", spec.cluster, spec.layout);
    if metadata.is_none() && level < latest {
        writeln!(
            report,
            "format level {level}, because some nodes are older; upgrade them, and run `quorate cluster enable-formats`"
        )?;
    }
    let settings = InitialSettings::for_create(plan, metadata.as_ref())?;
    let findings = plan_findings(&spec, metadata.as_ref(), &settings, &controls, &statuses, credentials)?;
    if plan.dry_run {
        output::print(format!("{findings}nothing was changed; repeat the command without --dry-run\n").as_bytes())?;
        return Ok(CommandOutcome::Success);
    }
    let established = metadata.as_ref().filter(|metadata| !is_unfinished(metadata, &statuses));
    *is_new |= established.is_none();
    let level = metadata.as_ref().map_or(level, |metadata| metadata.formats().enabled());
    let bootstrap = async |control: &AdminClient| bootstrap_node(control, &spec, level, established).await;
    let (mut outcome, joined) =
        bootstrap_all(plan, &controls, &states, bootstrap, deadline.with_reserve(), &mut report).await?;
    // The members serve requests already, so their settings cannot wait for the remaining nodes.
    let stored = deadline.wait_for(|| "the members to store the settings".to_owned(), settings.store(&joined)).await;
    match stored.unwrap_or_else(|expired| Err(UnknownOutcome(expired.to_string()).into())) {
        Ok(line) => report.push_str(&line),
        Err(error) => {
            if outcome == CommandOutcome::Success {
                outcome = if is_unknown_outcome(&error) { CommandOutcome::Unconfirmed } else { CommandOutcome::Failed };
            }
            writeln!(report, "{}", output::error_text(&error))?;
        }
    }
    // In an older cluster, a node that has lost its disk can be unverified for hours.
    let mut unverified = Vec::new();
    if *is_new && outcome == CommandOutcome::Success {
        let waits = spec.roster.members().iter().map(|member| wait_until_verified(member, credentials, deadline));
        unverified.extend(join_all(waits).await.into_iter().filter_map(Result::err).map(|error| error.to_string()));
    }
    if !unverified.is_empty() {
        outcome = CommandOutcome::Unconfirmed;
    }
    report.push_str(&findings);
    let conclusion = match outcome {
        _ if !unverified.is_empty() => format!(
            "{}\nthe cluster exists, but is not verified yet; make sure that all nodes are running, and check `quorate \
             status`\n",
            unverified.join("\n")
        ),
        CommandOutcome::Success if metadata.is_some() => "next: check the nodes with `quorate status`\n".to_owned(),
        CommandOutcome::Success => next_steps(plan),
        _ => "run the same command again to add the remaining nodes; existing members are not affected\n".to_owned(),
    };
    report.push_str(&conclusion);
    output::print(report.as_bytes())?;
    join_all(controls.into_iter().map(AdminClient::close)).await;
    Ok(outcome)
}

/// Raises the partition count of a new cluster as far as its nodes' write buffers allow. Fails if those are too small
/// for `--grow-to`.
fn fit_partitions(
    plan: &CreatePlan,
    spec: &mut ClusterSpec,
    states: &[NodeState],
    details: &[NodeDetails],
) -> anyhow::Result<()> {
    let layout = Layout::initial(&spec.roster, spec.parameters)?;
    let mut factor = u64::from(DEFAULT_PARTITIONS_LARGE / plan.partitions);
    for ((state, details), member) in states.iter().zip(details).zip(&plan.members) {
        let name = &member.name;
        let setting = details.settings.iter().find(|(name, _)| name == "storage.write_buffers");
        let buffers = setting.and_then(|(_, value)| value.trim_matches('"').parse::<ByteSize>().ok());
        let buffers = buffers.with_context(|| format!("{name} did not report storage.write_buffers"))?;
        let partitions = layout.owned_by(state.node).count() as u64;
        let needed = ByteSize::new(partitions * PARTITION_BYTES);
        if let Some(grow_to) = plan.grow_to {
            ensure!(
                needed <= buffers,
                "{name} cannot hold the partitions for --grow-to {grow_to}: its {partitions} partitions take about \
                 {needed} of memory while empty, and need as much in storage.write_buffers, which is {buffers}; lower \
                 --grow-to, start with more nodes, or raise that setting; nothing was changed"
            );
        }
        factor = factor.min(buffers.as_bytes() / (partitions.max(1) * AMPLE_BUFFER_BYTES));
    }
    spec.parameters.partitions <<= factor.max(1).ilog2();
    spec.layout = Layout::initial(&spec.roster, spec.parameters)?.id();
    Ok(())
}

/// Checks that new nodes are reachable. Returns the cluster's metadata, if it exists, and the status of each node.
async fn survey(
    spec: &ClusterSpec,
    controls: &[AdminClient],
    states: &[NodeState],
) -> anyhow::Result<(Option<ClusterMetadata>, Vec<NodeStatus>)> {
    let mut nodes = states.iter().zip(controls);
    if states.iter().any(|state| state.spec.is_none()) {
        let members = nodes.clone().filter_map(|(state, control)| Some((spec.roster.member(state.node)?, control)));
        reachability::check(&members.collect::<Vec<_>>()).await?;
    }
    let metadata = match nodes.find(|(state, _)| state.spec.is_some()) {
        Some((_, control)) => Some(control.metadata().await?),
        None => None,
    };
    Ok((metadata, try_join_all(controls.iter().map(AdminClient::status)).await?))
}

/// Returns whether some nodes are missing from a cluster that is still as it was created, without any grant.
///
/// Those nodes must get a `Create`. A `Join` would count as the loss of their disks, which can be a majority loss. If
/// one did have a disk, the members that remember its disk epoch still make it unverified.
fn is_unfinished(metadata: &ClusterMetadata, statuses: &[NodeStatus]) -> bool {
    let mut purges = statuses.iter().filter_map(|status| status.purge.as_ref());
    statuses.iter().any(|status| status.cluster.is_none())
        && metadata.layout().id().number() == 1
        && metadata.registry().removals().next().is_none()
        && metadata.access().is_empty()
        && purges.all(|purge| purge.status.state.epoch <= PurgeEpoch::FIRST)
}

/// Formats the findings of the layout of `spec` and of its nodes. `metadata` is that of the cluster, if it exists.
fn plan_findings(
    spec: &ClusterSpec,
    metadata: Option<&ClusterMetadata>,
    settings: &InitialSettings,
    controls: &[AdminClient],
    statuses: &[NodeStatus],
    credentials: &Credentials,
) -> anyhow::Result<String> {
    let layout = match metadata {
        Some(metadata) => metadata.layout().clone(),
        None => Layout::initial(&spec.roster, spec.parameters)?,
    };
    let planned = settings.placement(&layout);
    let mut members = Vec::new();
    for (control, status) in controls.iter().zip(statuses) {
        members.push(MemberStatus::of_reporter(status.clone(), control.address().clone()));
    }
    settings::plan_joins(&mut members, settings.effective);
    let reports = BTreeMap::new();
    Ok(plan::render_findings(
        Observation { planned: Some(planned), ..Observation::new(&members, &reports) },
        credentials,
    ))
}

/// Calls `bootstrap` for each node that is not a member yet, and reports the results. Returns the outcome, and the
/// nodes that are members now.
async fn bootstrap_all<'a>(
    plan: &CreatePlan,
    controls: &'a [AdminClient],
    states: &[NodeState],
    bootstrap: impl AsyncFn(&AdminClient) -> Result<NodeState, ClientError>,
    deadline: Deadline,
    report: &mut String,
) -> anyhow::Result<(CommandOutcome, Vec<&'a AdminClient>)> {
    let mut outcome = CommandOutcome::Success;
    let mut joined = Vec::new();
    let nodes = controls.iter().zip(states).zip(&plan.members);
    let bootstrap = &bootstrap;
    let requests = nodes.clone().map(|((control, state), planned)| async move {
        if state.spec.is_some() {
            return Ok(Ok("already a member"));
        }
        let subject = || format!("{} to store the cluster spec and create its partitions", planned.name);
        deadline.wait_for(subject, async { bootstrap(control).await.map(|_| "joined") }).await
    });
    for (((control, state), planned), reply) in nodes.zip(join_all(requests).await) {
        let (node_outcome, result) = match reply {
            Ok(Ok(result)) => (CommandOutcome::Success, result.to_owned()),
            Ok(Err(error @ ClientError::Unconfirmed { .. })) => (CommandOutcome::Unconfirmed, error.to_string()),
            Ok(Err(error)) => (CommandOutcome::Failed, format!("failed: {error}")),
            Err(expired) => (CommandOutcome::Unconfirmed, expired.to_string()),
        };
        if node_outcome == CommandOutcome::Success {
            joined.push(control);
        } else if outcome != CommandOutcome::Failed {
            outcome = node_outcome;
        }
        let label =
            if state.name == planned.name { String::new() } else { format!(", configured name {}", state.name) };
        writeln!(report, "  {} ({}, node {}{label}): {result}", planned.name, planned.address, state.node)?;
    }
    Ok((outcome, joined))
}

/// Waits until a node of a new cluster is verified.
///
/// A new node counts toward read quorums only once all others have confirmed its disk. Until then, the failure of one
/// node would leave the whole cluster without a read quorum.
async fn wait_until_verified(member: &Member, credentials: &Credentials, deadline: Deadline) -> Result<(), Expired> {
    let reason = RefCell::new("it has not answered".to_owned());
    let poll = async || {
        let control = AdminClient::connect_member(credentials, member, deadline.request_timeout()).await?;
        while let Some(latest) = unverified_reason(&control.status().await?) {
            reason.replace(latest);
            tokio::time::sleep(VERIFICATION_POLL_INTERVAL).await;
        }
        Ok::<_, ClientError>(control)
    };
    // A connection does not survive a restart of the node, or a pause beyond the idle timeout.
    let reconnecting = async {
        loop {
            match poll().await {
                Ok(control) => return control,
                Err(error) => reason.replace(error.to_string()),
            };
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    };
    let subject = || format!("{} to be verified: {}", member.name, reason.borrow());
    deadline.wait_for(subject, reconnecting).await?.close().await;
    Ok(())
}

fn unverified_reason(status: &NodeStatus) -> Option<String> {
    if status.cluster.is_none() {
        return Some("it has lost its data directory".to_owned());
    }
    status.unverified.then(|| match status.peers.iter().find(|peer| !peer.connected) {
        Some(peer) => format!("it cannot reach {}: {}", peer.name, peer.error.as_deref().unwrap_or("no answer yet")),
        None => "it reaches all members, but not all have confirmed its disk".to_owned(),
    })
}

async fn bootstrap_node(
    control: &AdminClient,
    spec: &ClusterSpec,
    level: FormatLevel,
    metadata: Option<&ClusterMetadata>,
) -> Result<NodeState, ClientError> {
    match metadata {
        Some(metadata) => control.join(spec, metadata).await,
        None => control.create(spec, level).await,
    }
}

/// Connects to every node listed in `cluster create` and fetches its bootstrap state. The results are in the order of
/// `plan.members`.
async fn connect_all(
    plan: &CreatePlan,
    credentials: &Credentials,
    deadline: Deadline,
) -> anyhow::Result<(Vec<AdminClient>, Vec<NodeState>)> {
    let requests = plan.members.iter().map(|planned| async move {
        let request = async {
            let control = AdminClient::connect(credentials, &planned.address, deadline.request_timeout()).await?;
            let state = control.state().await?;
            anyhow::Ok((control, state))
        };
        deadline.wait_for(|| format!("{} to answer at {}", planned.name, planned.address), request).await?
    });
    let responses = join_all(requests).await;
    let mut controls = Vec::new();
    let mut states = Vec::new();
    let mut failures = Vec::new();
    for (response, planned) in responses.into_iter().zip(&plan.members) {
        match response {
            Ok((control, state)) => {
                controls.push(control);
                states.push(state);
            }
            Err(error) => failures.push(format!("{}: {error}", planned.name)),
        }
    }
    ensure!(failures.is_empty(), "cannot reach all nodes; nothing was changed:\n  {}", failures.join("\n  "));
    Ok((controls, states))
}

/// Returns the instructions that are printed after `cluster create`, including a sample client profile.
fn next_steps(plan: &CreatePlan) -> String {
    let nodes: Vec<String> = plan.members.iter().map(|planned| format!("\"{}\"", planned.address)).collect();
    let member = &plan.members.first().expect("a cluster has a member").address;
    let admin_flags = &plan.admin_flags;
    format!(
        "clients have no access until you grant it; to let `app` use all tables and buckets:\n\
         \x20 quorate access grant app write 'table:*' 'bucket:*' --member {member}{admin_flags}\n\
         to let it create and use DynamoDB tables, also grant admin on 'dynamodb:*'\n\
         next, unless `quorate config init` has written your profiles: run `quorate cert client app`, save this as \
         client.toml next to the certs directory, and pass it with --profile or QUORATE_PROFILE:\n\x20 nodes = \
         [{}]\n\x20 certificate = \"certs/app.crt\"\n\x20 key = \"certs/app.key\"\n\x20 ca = \"certs/ca.crt\"\n",
        nodes.join(", ")
    )
}

#[cfg(test)]
mod tests;
