//! Findings about what needs regular attention: certificates, credentials, backups, purging and upgrades.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::access::{AccessPolicy, Credential};
use quorate_protocol::types::{WallTime, plural};
use quorate_protocol::wire::ClientCertificate;

use super::{Finding, FindingKind, Observation, Severity};
use crate::cell::TextStyle;
use crate::condition::LastBackup;
use crate::member_status::MemberStatus;
use crate::status_lines::{format_line, horizon_line, last_backups};
use crate::units;

/// The remaining validity from which a certificate is reported, as in the alert `QuorateCertificateExpiresIn30Days`.
const CERTIFICATE_WARNING: Duration = Duration::from_hours(30 * 24);
/// The remaining validity from which a certificate is critical, as in the alert `QuorateCertificateExpiresIn7Days`.
const CERTIFICATE_CRITICAL: Duration = Duration::from_hours(7 * 24);
/// The remaining validity from which a token or an S3 key is reported. It is never critical, because many are meant to
/// expire.
const CREDENTIAL_WARNING: Duration = Duration::from_hours(14 * 24);
/// The time within which handshakes with different nodes count as simultaneous, because the nodes report at different
/// moments.
const HANDSHAKE_TOLERANCE: Duration = Duration::from_secs(10);
/// Maximum number of credentials that a finding names.
const CREDENTIAL_NAMES_MAX: usize = 8;

/// Returns the ID and the remaining validity of each token and S3 key that is still valid, but expires soon.
pub fn expiring_credentials(
    policy: &AccessPolicy,
    now: WallTime,
) -> impl Iterator<Item = (&str, &Credential, Duration)> {
    policy.credentials().filter_map(move |(id, credential)| {
        let left = Duration::from_millis(credential.expires()?.as_millis().saturating_sub(now.as_millis()));
        (!left.is_zero() && left < CREDENTIAL_WARNING).then_some((id, credential, left))
    })
}

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    check_certificates(observation, found);
    found.extend(client_certificates(observation));
    found.extend(credentials(observation));
    let backups = last_backups(observation.members);
    if backups.as_ref().is_some_and(Vec::is_empty) {
        found.push(Finding::new(FindingKind::NoBackup, "no verified backup has been recorded"));
    }
    found.extend(backups.iter().flatten().filter_map(|backup| backup_finding(backup, observation.members)));
    let lines = [
        (FindingKind::PurgeStalled, horizon_line(observation.members)),
        (FindingKind::UpgradeIncomplete, format_line(observation.members)),
    ];
    for (kind, line) in lines {
        if let Some((TextStyle::Warn, summary)) = line {
            found.push(Finding::new(kind, summary));
        }
    }
}

fn check_certificates(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    for (member, status) in observation.responding() {
        let health = &status.health;
        for (kind, certificate, expires_in) in [
            (FindingKind::NodeCertificateExpiring, "certificate", health.certificate_expires_in),
            (FindingKind::S3CertificateExpiring, "S3 certificate", health.s3_certificate_expires_in),
            (FindingKind::DynamoDbCertificateExpiring, "DynamoDB certificate", health.dynamodb_certificate_expires_in),
        ] {
            let finding = expiry(kind, &format!("the {certificate} of {}", status.name), expires_in);
            found.extend(finding.map(|finding| finding.about(member)));
        }
    }
    let authority = observation.responding().filter_map(|(_, status)| status.health.ca_expires_in).min();
    found.extend(expiry(FindingKind::CaExpiring, "the CA certificate", authority));
    let own = observation.own_certificate_expires_in;
    found.extend(expiry(FindingKind::OwnCertificateExpiring, "the certificate that this command uses", own));
}

/// Considers the latest handshake of each identity with any node, since a renewed certificate may reach only one.
fn client_certificates(observation: &Observation<'_>) -> Option<Finding> {
    let mut by_identity = BTreeMap::<u64, Vec<&ClientCertificate>>::new();
    for certificate in observation.responding().flat_map(|(_, status)| &status.health.client_certificates) {
        by_identity.entry(certificate.pseudonym).or_default().push(certificate);
    }
    let in_use = by_identity.into_values().filter_map(|seen| {
        let age_max = seen.iter().map(|certificate| certificate.age).min()?.saturating_add(HANDSHAKE_TOLERANCE);
        seen.into_iter()
            .filter(|certificate| certificate.age <= age_max)
            .max_by_key(|certificate| certificate.expires_in)
    });
    let mut expiring: Vec<_> = in_use.filter(|certificate| certificate.expires_in < CERTIFICATE_WARNING).collect();
    expiring.sort_by_key(|certificate| certificate.expires_in);
    let subject = match expiring.len() {
        1 => "a client certificate that is in use".to_owned(),
        count => format!("{count} client certificates that are in use expire soon; the first"),
    };
    let mut finding = expiry(
        FindingKind::ClientCertificateExpiring,
        &subject,
        expiring.first().map(|certificate| certificate.expires_in),
    )?;
    let names: Vec<_> = expiring.iter().filter_map(|certificate| certificate.name.clone()).collect();
    finding.summary += &name_list(&names);
    // Any client can present a short-lived certificate, and must not be able to page the operator that way.
    Some(Finding { severity: Severity::Warning, ..finding })
}

fn expiry(kind: FindingKind, subject: &str, left: Option<Duration>) -> Option<Finding> {
    let left = left.filter(|left| *left < CERTIFICATE_WARNING)?;
    let summary = match left.is_zero() {
        true => format!("{subject} has expired"),
        false => format!("{subject} expires in {}", units::age(left)),
    };
    let severity = if left < CERTIFICATE_CRITICAL { Severity::Critical } else { Severity::Warning };
    Some(Finding { severity, ..Finding::new(kind, summary) })
}

fn credentials(observation: &Observation<'_>) -> Option<Finding> {
    let reports = observation.responding().filter_map(|(_, status)| status.health.expiring_credentials);
    let expiring = reports.max_by_key(|expiring| expiring.count)?;
    let first = units::age(expiring.first_expires_in);
    let summary = match expiring.count {
        1 => format!("1 token or S3 key expires in {first}"),
        count => format!("{count} tokens or S3 keys expire soon, the first in {first}"),
    };
    let names = name_list(observation.credential_names);
    Some(Finding::new(FindingKind::CredentialsExpiring, format!("{summary}{names}")))
}

/// Returns the end of a summary that lists `names`, which only an administrator has.
fn name_list(names: &[String]) -> String {
    match names {
        [] => String::new(),
        names if names.len() <= CREDENTIAL_NAMES_MAX => format!(": {}", names.join(", ")),
        names => {
            let (shown, others) = names.split_at(CREDENTIAL_NAMES_MAX);
            format!(": {} and {}", shown.join(", "), plural(others.len(), "other"))
        }
    }
}

/// Returns the age from which a backup is stale.
///
/// It allows for one missed backup and half an hour, but for at most two hours.
fn backup_late_age(interval: Duration) -> Duration {
    interval.saturating_add(interval.saturating_add(Duration::from_mins(30)).min(Duration::from_hours(2)))
}

/// Returns the most severe finding about the last backup of a repository.
#[must_use]
pub fn backup_finding(backup: &LastBackup, members: &[MemberStatus]) -> Option<Finding> {
    let LastBackup { repository, id, .. } = backup;
    if backup.corrupt {
        return Some(Finding::new(FindingKind::BackupCorrupt, format!("backup {id} in {repository} is corrupt")));
    }
    let interval = members.iter().filter_map(|member| member.status.as_ref().ok()?.backup_interval()).max()?;
    let age = Duration::from_millis(backup.age_ms);
    if age > backup_late_age(interval) {
        let summary = format!("the last verified backup in {repository} is {} old", units::age(age));
        return Some(Finding::new(FindingKind::BackupStale, summary));
    }
    Some(Finding::new(FindingKind::BackupDegraded, format!("backup {id} in {repository} is {}", backup.flaws()?)))
}
