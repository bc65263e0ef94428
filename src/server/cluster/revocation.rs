//! Revocation of certificates: its effect on the node's credentials, and the checks of an administrator's request.

use std::time::SystemTime;

use quorate_pki::time::{BACKDATE, to_issue_time};
use quorate_pki::{Identity, Issuance, ReloadableCredentials, RevocationSet, Role};
use quorate_protocol::access::{AccessPolicy, RevokedCertificates};
use quorate_protocol::control::Source;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, FailureCode, RevokedNodes};
use quorate_transport::Peer;

/// Rejects the certificates that `policy` revokes, and closes their sessions.
pub(crate) fn enforce(policy: &AccessPolicy, credentials: &ReloadableCredentials) {
    credentials.revoke(&RevocationSet::from_policy(policy.revoked_certificates()));
}

/// Returns the certificates that clients must not accept as those of a member.
pub(crate) fn revoked_nodes(view: &View, policy: &AccessPolicy, credentials: &ReloadableCredentials) -> RevokedNodes {
    let mut identities = RevokedCertificates::default();
    for (identity, cutoff) in policy.revoked_certificates().iter() {
        if let Ok(Identity { role: Role::Node(_), .. }) = identity.parse() {
            identities.insert(identity.to_owned(), cutoff);
        }
    }
    for removed in view.registry.all_members().filter(|member| !view.registry.is_member(member.id)) {
        let identity = Identity { cluster: view.cluster, role: Role::Node(removed.id) };
        identities.insert(identity.to_string(), u64::MAX.into());
    }
    RevokedNodes { identities, serials: credentials.current().revoked().serials().iter().cloned().collect() }
}

/// Checks the revocations in a change by `admin`. They cannot be undone, so they must leave a way to administer the
/// cluster: the sender's certificate stays valid, and so does any that the CA issues a few minutes later.
pub(crate) fn validate(change: &AccessPolicy, admin: &Peer) -> Result<(), Failure> {
    let refuse = |reason: &str| Err(Failure::new(FailureCode::BadInput, format!("{reason}; nothing was changed")));
    for (identity, cutoff) in change.revoked_certificates().iter() {
        if let Err(error) = identity.parse::<Identity>() {
            return refuse(&error.to_string());
        }
        if cutoff > to_issue_time(SystemTime::now() + BACKDATE) {
            return refuse("cannot revoke certificates that will be issued in the future; check the clocks");
        }
    }
    let own = admin.chain().first().and_then(|leaf| Issuance::from_certificate(leaf).ok());
    if own.is_none_or(|own| RevocationSet::from_policy(change.revoked_certificates()).contains(&own)) {
        return refuse(
            "cannot revoke the certificate that sends this request; use another administrator, or renew the \
             certificate and pass the new one as --keep",
        );
    }
    Ok(())
}

/// Returns `peer` as the source of a rejoin, or `None` unless it is a node.
pub(crate) fn source_of(peer: &Peer) -> Option<Source> {
    let issued = Issuance::from_certificate(peer.chain().first()?).ok()?.issued;
    Some(Source { node: peer.node()?, issued })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::{ClusterId, NodeId};

    use super::*;

    /// The quarantine recognizes the identity of a node without this crate's parser.
    #[test]
    fn revoked_identity_of_a_node_revokes_only_its_earlier_certificates() {
        let node = NodeId::new(7);
        let mut revoked = RevokedCertificates::default();
        revoked.insert(Identity { cluster: ClusterId::new(1), role: Role::Node(node) }.to_string(), 5.into());
        assert!(revoked.revokes_node(node, 4.into()));
        assert!(!revoked.revokes_node(node, 5.into()) && !revoked.revokes_node(NodeId::new(8), 4.into()));
    }
}
