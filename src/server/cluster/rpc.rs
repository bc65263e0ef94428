//! The control endpoint: greetings, creation, views, status, counts, and the control links between members.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::tls::quic_client_config;
use quorate_pki::verifier::Expected;
use quorate_pki::{CurrentCredentials, Renewals, Role};
use quorate_protocol::ring::{Charter, LayoutId};
use quorate_protocol::types::NodeId;
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{
    AccessKeys, AccessKeysRequest, Failure, FailureCode, Frame, Header, Hello, Kind, NodeState, Rekey, TableChange,
    Vouch, Vouched, decode_control, decode_with_layout, encode_control, encode_with_layout,
};
use quorate_transport::{
    Gate, Handler, LaneSender, Link, LinkOwner, LinkTerms, Offload, Outfit, Peer, Purpose, Session, SessionError,
    Terms, client_config,
};
use tokio::sync::{mpsc, oneshot};

use super::peer_clocks::MemberWalls;
use crate::limits::accept::{Host, HouseRules};
use crate::limits::control_rate::Pace;
use crate::node::bootstrap::Founding;
use crate::shard::driver::answer;
use crate::shard::inbox::Input;
use crate::state::NodeShared;

/// Something that the node itself has to do, off the sessions' tasks.
#[derive(Debug)]
pub(crate) enum Order {
    /// Become a member. Answered with what the node is then.
    Create(Box<Founding>, oneshot::Sender<Result<NodeState, Failure>>),
    /// Go by other keys of context tokens.
    Rekey(Box<Rekey>, oneshot::Sender<Result<NodeState, Failure>>),
    /// Say what created this node.
    State(oneshot::Sender<NodeState>),
    /// Say whether more is remembered of a peer's disk than the disk knows.
    Vouch(NodeId, Vouch, oneshot::Sender<Vouched>),
    /// A peer told what it remembers of this node's disk.
    Vouched(NodeId, Vouched),
    /// Want other nodes to own the partitions, or others to be members, in place of the layout that is named. Answered
    /// with the charter as it is then.
    Change(LayoutId, Box<Charter>, oneshot::Sender<Result<Bytes, Failure>>),
    /// An administrator, by name, gives a table other settings. Answered with those of all tables.
    ChangeTable(String, TableChange, oneshot::Sender<Result<Bytes, Failure>>),
    /// A member told its charter. Answered with this node's, which has all of it then and is on the disk.
    Charter(Box<Charter>, Option<oneshot::Sender<Bytes>>),
    /// Keep more access keys of the S3 door. Answered with all that there are then.
    AccessKeys(AccessKeys, Option<oneshot::Sender<Result<AccessKeys, Failure>>>),
    /// Look at the control links: one came up or broke.
    Links,
}

/// Orders that wait for the control thread at once: one of each member, and an administrator's few.
pub(crate) const ORDERS_MAX: usize = 1_024;
/// Most orders are a record in the node's own column family, fsynced.
const ORDERS_DONE_IN: Duration = Duration::from_secs(1);

/// What control sessions and links stand on.
#[derive(Debug, Clone)]
pub(crate) struct ControlKit {
    pub(crate) shared: Arc<NodeShared>,
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) credentials: CurrentCredentials,
    pub(crate) rules: HouseRules,
    /// How often it may be asked how it is.
    pub(crate) questions: Pace,
    pub(crate) orders: mpsc::Sender<Order>,
}

impl Host for ControlKit {
    fn hello(&self) -> Hello {
        self.shared.hello()
    }

    async fn serve(self, session: Session) -> SessionError {
        self.rules.policy.register(session.peer());
        self.shared.greeted_by(session.peer());
        let (tally, renewals) = (self.rules.tally.clone(), self.credentials.renewals());
        let gate = Gate::new();
        let desk = self.questions.clone().before(Desk(self), gate.clone(), &session.peer().identity().role);
        session.judged_by(renewals).serve(Some(gate), tally, desk).await
    }
}

/// Answers what is asked on a control connection.
struct Desk(ControlKit);

impl Handler for Desk {
    fn on_datagram(&self, peer: &Peer, datagram: Bytes) {
        if let (Some(gossip), Some(node)) = (self.0.shared.gossip(), peer.node())
            && datagram != super::authorize::POKE
        {
            gossip.datagram(node, &datagram);
        }
    }

    fn on_frame(&self, peer: &Peer, lane: &LaneSender, frame: Frame) {
        let answer = self.answer(peer, &frame, lane);
        if let Some((kind, body)) = answer.unwrap_or_else(|failure| Some((Kind::Error, encode_control(&failure)))) {
            self.send(lane, frame.header.correlation, kind, body);
        }
    }
}

impl Desk {
    fn send(&self, lane: &LaneSender, correlation: u64, kind: Kind, body: Bytes) {
        let layout = self.0.shared.view().map(|view| view.layout.id()).unwrap_or_default();
        let frame = Frame::new(Header::new(kind, correlation, 0, layout), body);
        answer(lane, frame.to_bytes());
    }

    /// The answer, or none when it comes later.
    fn answer(&self, peer: &Peer, frame: &Frame, lane: &LaneSender) -> Result<Option<(Kind, Bytes)>, Failure> {
        let shared = &self.0.shared;
        let (lane, correlation) = (lane.clone(), frame.header.correlation);
        match frame.kind() {
            Some(Kind::Ping) => Ok(Some((Kind::Pong, MemberWalls::answer(shared.clock.now())))),
            Some(Kind::Status) => Ok(Some((Kind::StatusReply, encode_control(&shared.status())))),
            Some(Kind::Counts) => Ok(Some((Kind::CountsReply, encode_control(&shared.counts())))),
            Some(Kind::Moves) => Ok(Some((Kind::MovesReply, encode_control(&shared.moves())))),
            Some(Kind::Charter) if peer.node().is_some() && !frame.body.is_empty() => {
                let charter = Charter::from_record(&frame.body).map_err(|error| bad_input(&error))?;
                let order = |tell| Order::Charter(Box::new(charter), Some(tell));
                self.order(lane, correlation, order, |charter| Ok((Kind::CharterReply, charter)));
                Ok(None)
            }
            Some(Kind::Charter) => {
                let charter = shared.charter().ok_or_else(uninitialised)?;
                Ok(Some((Kind::CharterReply, charter.to_record().into())))
            }
            Some(Kind::Change) => {
                let (expected, record) =
                    decode_with_layout(&frame.body, "change").map_err(|error| bad_input(&error))?;
                let charter = Charter::from_record(record).map_err(|error| bad_input(&error))?;
                let order = |tell| Order::Change(expected, Box::new(charter), tell);
                self.order(lane, correlation, order, |charter| Ok((Kind::CharterReply, charter?)));
                Ok(None)
            }
            Some(Kind::Tables) => {
                let view = shared.view().ok_or_else(uninitialised)?;
                Ok(Some((Kind::TablesReply, view.tables().to_record())))
            }
            Some(Kind::ChangeTable) => {
                let change: TableChange =
                    decode_control(&frame.body, "change of a table").map_err(|error| bad_input(&error))?;
                let Role::Admin(author) = peer.identity().role.clone() else {
                    return Err(Failure::new(FailureCode::NotAllowed, "tables are changed by administrators"));
                };
                let order = |tell| Order::ChangeTable(author, change, tell);
                self.order(lane, correlation, order, |tables| Ok((Kind::TablesReply, tables?)));
                Ok(None)
            }
            Some(Kind::View) => {
                let view = shared.view().ok_or_else(uninitialised)?;
                Ok(Some((Kind::ViewReply, encode_with_layout(&view.to_reply(), &view.layout, peer.hello()))))
            }
            Some(Kind::State) => {
                self.order(lane, correlation, Order::State, |state| Ok((Kind::StateReply, encode_control(&state))));
                Ok(None)
            }
            Some(kind @ (Kind::Create | Kind::Join)) => {
                let (creation, record) =
                    decode_with_layout(&frame.body, "create").map_err(|error| bad_input(&error))?;
                let founding = match kind {
                    Kind::Join => {
                        Founding::joining(&creation, Charter::from_record(record).map_err(|error| bad_input(&error))?)
                    }
                    _ => Founding::new(creation, record).map_err(|error| bad_input(&error))?,
                };
                let order = |tell| Order::Create(Box::new(founding), tell);
                self.order(lane, correlation, order, |state| Ok((Kind::Created, encode_control(&state?))));
                Ok(None)
            }
            Some(Kind::Rekey) => {
                let rekey: Rekey = decode_control(&frame.body, "rekey").map_err(|error| bad_input(&error))?;
                let order = |tell| Order::Rekey(Box::new(rekey), tell);
                self.order(lane, correlation, order, |state| Ok((Kind::StateReply, encode_control(&state?))));
                Ok(None)
            }
            Some(Kind::AccessKeys) => {
                let asked: AccessKeysRequest =
                    decode_control(&frame.body, "access keys").map_err(|error| bad_input(&error))?;
                let keys = shared.access_keys();
                if keys.as_ref().clone().join(asked.news.clone()) == *keys {
                    let more = if keys.digest() == asked.seen { AccessKeys::default() } else { keys.as_ref().clone() };
                    return Ok(Some((Kind::AccessKeysReply, encode_control(&more))));
                }
                let order = |tell| Order::AccessKeys(asked.news, Some(tell));
                self.order(lane, correlation, order, |keys| Ok((Kind::AccessKeysReply, encode_control(&keys?))));
                Ok(None)
            }
            Some(Kind::Members) => {
                let gossip = shared.gossip().ok_or_else(uninitialised)?;
                Ok(Some((Kind::MembersReply, gossip.record())))
            }
            Some(Kind::Vouch) => {
                let node = peer.node().ok_or_else(|| Failure::new(FailureCode::NotAllowed, "only nodes have disks"))?;
                let asked: Vouch = decode_control(&frame.body, "vouch").map_err(|error| bad_input(&error))?;
                let order = |tell| Order::Vouch(node, asked, tell);
                self.order(lane, correlation, order, |vouched| Ok((Kind::Vouched, encode_control(&vouched))));
                Ok(None)
            }
            _ => Err(Failure::new(
                FailureCode::Unsupported,
                format!("a frame of kind {} belongs on a shard's port, this is the control port", frame.header.kind),
            )),
        }
    }

    /// Has the node do something and answers when it is done.
    fn order<T: Send + 'static>(
        &self,
        lane: LaneSender,
        correlation: u64,
        order: impl FnOnce(oneshot::Sender<T>) -> Order,
        then: impl FnOnce(T) -> Result<(Kind, Bytes), Failure> + Send + 'static,
    ) {
        let (tell, told) = oneshot::channel();
        let sent = self.0.orders.try_send(order(tell));
        let desk = Self(self.0.clone());
        tokio::spawn(async move {
            let stopping = || Failure::new(FailureCode::Stopping, "this node is stopping");
            let answer = match sent {
                Err(mpsc::error::TrySendError::Full(_)) => {
                    let text = format!("{ORDERS_MAX} orders wait for this node already; ask again, slower");
                    Err(Failure::overloaded(text, ORDERS_DONE_IN))
                }
                Err(mpsc::error::TrySendError::Closed(_)) => Err(stopping()),
                Ok(()) => told.await.map_err(|_| stopping()).and_then(then),
            };
            let (kind, body) = answer.unwrap_or_else(|failure| (Kind::Error, encode_control(&failure)));
            desk.send(&lane, correlation, kind, body);
        });
    }
}

fn uninitialised() -> Failure {
    let text = "this node does not belong to a cluster yet; run `quorate cluster create`";
    Failure::new(FailureCode::Uninitialised, text)
}

fn bad_input(error: &impl ToString) -> Failure {
    Failure::new(FailureCode::BadInput, error.to_string())
}

/// Keeps a control link to every other member, where it is now, and to nobody else.
pub(crate) fn link_members(kit: &ControlKit, view: &View) {
    kit.shared.end_links(|node| view.roster.member(node).is_some());
    let links = kit.shared.links();
    for member in view.roster.members().iter().filter(|member| member.id != kit.shared.node) {
        if let Some(link) = links.get(&member.id) {
            if link.status().address != member.address {
                link.set_address(member.address);
            }
            continue;
        }
        let Some(peer) = view.peer_of(member.id) else { continue };
        let terms = LinkTerms {
            address: member.address,
            node: member.id,
            terms: Terms::new(Purpose::Control),
            seed: crate::entropy::seed_u64(),
            gate: None,
            tally: kit.rules.tally.clone(),
        };
        let owner = ControlLink { kit: kit.clone(), node: member.id, peer };
        let (link, keeper) = Link::new(terms, owner);
        kit.shared.add_link(member.id, link);
        tokio::spawn(keeper);
    }
}

/// The control link to one member.
struct ControlLink {
    kit: ControlKit,
    node: NodeId,
    peer: PeerIndex,
}

impl LinkOwner for ControlLink {
    fn outfit(&self) -> Outfit {
        let crypto = quic_client_config(&self.kit.credentials.now(), Expected::Node(self.node))
            .expect("the credentials made a client configuration when they were loaded");
        let config = client_config(crypto, Purpose::Control, Offload::On);
        Outfit { endpoint: self.kit.endpoint.clone(), config, hello: self.kit.shared.hello() }
    }

    fn on_up(&self, hello: &Hello) {
        if let Some(gossip) = self.kit.shared.gossip() {
            gossip.link(self.node, true);
        }
        for inbox in &self.kit.shared.inboxes {
            let (peer, ports, process) = (self.peer, hello.shard_ports.clone(), hello.process_id());
            inbox.push(Input::Ports { peer, ports, process });
        }
        let link = self.kit.shared.links().get(&self.node).cloned();
        if let Some(link) = &link {
            super::clock_skew::ask(&self.kit.shared, self.node, link);
        }
        self.links_changed();
    }

    fn on_datagram(&self, datagram: Bytes) {
        if let Some(gossip) = self.kit.shared.gossip().filter(|_| datagram != super::authorize::POKE) {
            gossip.datagram(self.node, &datagram);
        }
    }

    fn on_frame(&self, frame: Frame) {
        if frame.kind() == Some(Kind::MembersReply)
            && let Some(gossip) = self.kit.shared.gossip()
        {
            gossip.table(self.node, &frame.body);
        }
        if frame.kind() == Some(Kind::CharterReply) {
            match Charter::from_record(&frame.body) {
                // A full queue loses nothing for good: gossip finds the difference again.
                Ok(charter) => drop(self.kit.orders.try_send(Order::Charter(Box::new(charter), None))),
                Err(error) => tracing::warn!(member = %self.node, %error, "its charter cannot be followed"),
            }
        }
        if frame.kind() == Some(Kind::AccessKeysReply)
            && let Ok(keys) = decode_control::<AccessKeys>(&frame.body, "access keys")
            && !keys.is_empty()
        {
            // A full queue loses nothing for good: the member is asked again.
            drop(self.kit.orders.try_send(Order::AccessKeys(keys, None)));
        }
        if frame.kind() == Some(Kind::Pong) {
            super::clock_skew::answered(&self.kit.shared, self.node, &frame);
        }
        if frame.kind() == Some(Kind::Vouched)
            && let Ok(vouched) = decode_control::<Vouched>(&frame.body, "vouched")
        {
            // The node ends first, or the order is carried out; there is nobody to tell.
            // A full queue loses nothing for good either: who does not answer is asked again.
            drop(self.kit.orders.try_send(Order::Vouched(self.node, vouched)));
        }
    }

    fn on_down(&self, reason: &str) {
        if let Some(gossip) = self.kit.shared.gossip() {
            gossip.link(self.node, false);
        }
        self.links_changed();
        tracing::info!(member = %self.node, reason, "no control link to a member");
    }

    fn renewals(&self) -> Option<Renewals> {
        Some(self.kit.credentials.renewals())
    }
}

impl ControlLink {
    /// Where the queue of orders is full they are looked at all the same, a little later.
    fn links_changed(&self) {
        drop(self.kit.orders.try_send(Order::Links));
    }
}
