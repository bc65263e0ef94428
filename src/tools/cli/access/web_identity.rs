//! `quorate access issuer` and `quorate access trust`: manage the web identities that may start sessions.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::{ArgGroup, Args, Subcommand};
use quorate_pki::secrets::generate_trust_secret;
use quorate_protocol::access::{
    AccessPolicy, ClaimText, CredentialKind, Issuer, KeySource, Principal, SubjectPattern, TrustRule, Verifier,
};
use quorate_protocol::types::{WallTime, plural};
use quorate_sts::{KeySet, validate_source};
use serde_json::{Value as Json, json};

use super::{
    ListArgs, RevokeArgs, list, parse_named_principal, print_rows, read_start, revoke_credential, session,
    warn_of_missing_grants,
};
use crate::cluster::MemberArgs;
use crate::connection::Connector;
use crate::exit_code::CommandOutcome;
use crate::output;

/// The end of the label of every kind of private key in PEM format.
const PRIVATE_KEY_LABEL: &str = "PRIVATE KEY";
/// The maximum size of a key set or of CA certificates. Both take room in the access policy.
const FILE_BYTES_MAX: usize = KeySet::BYTES_MAX;

/// The subcommands of `quorate access issuer`.
#[derive(Debug, Subcommand)]
pub(crate) enum IssuerCommand {
    /// Add an issuer of OIDC tokens, or replace its keys.
    ///
    /// Repeating the command changes nothing. Other keys replace the old ones, and the issuer keeps its trust rules and
    /// sessions. The command then exits with 5 if a member that is not out has not confirmed the change.
    Add(AddIssuerArgs),
    /// List the issuers and the sources of their keys.
    List {
        /// Print one JSON line per entry.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Revoke an issuer and its trust rules, and end their sessions.
    ///
    /// Exits with 4 if the issuer does not exist, and with 5 if a member that is not out has not confirmed the
    /// revocation.
    Revoke {
        /// Issuer, as the list command shows it.
        url: ClaimText,
        #[command(flatten)]
        member: MemberArgs,
    },
}

/// The arguments of `quorate access issuer add`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("keys").required(true)))]
pub(crate) struct AddIssuerArgs {
    /// Issuer, exactly as in the claim `iss` of its tokens. Nodes never connect to it.
    url: ClaimText,
    /// File with the issuer's public keys as a JSON Web Key Set, or - for standard input.
    #[arg(long, value_name = "FILE", group = "keys")]
    jwks_file: Option<PathBuf>,
    /// Address from which the nodes fetch the key set. They follow no redirects.
    #[arg(long, value_name = "HTTPS_URL", group = "keys")]
    jwks_url: Option<String>,
    /// PEM file with the CA certificates for --jwks-url, or - for standard input. Default: those of each node's system.
    #[arg(long, value_name = "FILE", conflicts_with = "jwks_file")]
    jwks_ca: Option<PathBuf>,
    #[command(flatten)]
    member: MemberArgs,
}

/// The subcommands of `quorate access trust`.
#[derive(Debug, Subcommand)]
pub(crate) enum TrustCommand {
    /// Let the holders of an issuer's tokens start sessions of a principal.
    ///
    /// Repeating the command changes nothing. Exits with 4 if the issuer does not exist.
    Add(AddTrustArgs),
    /// List the trust rules.
    List(ListArgs),
    /// Revoke a trust rule permanently, and end its sessions.
    Revoke(RevokeArgs),
}

/// The arguments of `quorate access trust add`.
#[derive(Debug, Args)]
pub(crate) struct AddTrustArgs {
    /// Name of the principal whose grants apply.
    #[arg(value_parser = parse_named_principal)]
    principal: Principal,
    /// Issuer, as `quorate access issuer list` shows it.
    #[arg(long, value_name = "URL")]
    issuer: ClaimText,
    /// Value that the claim `aud` of a token must have.
    #[arg(long, value_name = "TEXT")]
    audience: ClaimText,
    /// Claim `sub` of a token. It may end in * after an owner or a namespace, as in `repo:acme/*`.
    #[arg(long, value_name = "PATTERN")]
    subject: SubjectPattern,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

pub(super) fn run_issuer(command: IssuerCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        IssuerCommand::Add(args) => add_issuer(&args, connector),
        IssuerCommand::List { json, member } => {
            let rows = session::run(&member, connector, async |session| Ok(issuer_rows(session.policy())))?;
            print_rows(&rows, &["URL", "KEYS", "CREATED"], json)
        }
        IssuerCommand::Revoke { url, member } => revoke_issuer(&url, &member, connector),
    }
}

pub(super) fn run_trust(command: TrustCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        TrustCommand::Add(args) => add_trust_rule(args, connector),
        TrustCommand::List(args) => {
            list(args, connector, &["ID", "PRINCIPAL", "ISSUER", "AUDIENCE", "SUBJECT", "CREATED"], trust_rows)
        }
        TrustCommand::Revoke(args) => revoke_credential(CredentialKind::Trust, args, connector),
    }
}

impl AddIssuerArgs {
    /// Reads and validates the keys, without connecting to anything.
    fn key_source(&self) -> anyhow::Result<KeySource> {
        let source = match &self.jwks_url {
            Some(url) => {
                let authorities = self.jwks_ca.as_deref().map(read_authorities).transpose()?;
                KeySource::Fetched { url: url.clone(), authorities }
            }
            None => KeySource::Stored(read_key_set(self.jwks_file.as_deref().expect("clap requires a source"))?),
        };
        validate_source(&source).map_err(anyhow::Error::from_boxed)?;
        Ok(source)
    }
}

/// Returns a key set as compact JSON, so that the same keys are equal in every layout and encoding.
fn read_key_set(path: &Path) -> anyhow::Result<String> {
    let text = read_text(path).context("cannot read --jwks-file")?;
    KeySet::parse(text.as_bytes())?;
    let document: Json = serde_json::from_str(&text)?;
    Ok(json!({ "keys": document["keys"] }).to_string())
}

fn read_authorities(path: &Path) -> anyhow::Result<String> {
    let text = read_text(path).context("cannot read --jwks-ca")?;
    // Every administrator and every backup would get the key.
    ensure!(!text.contains(PRIVATE_KEY_LABEL), "--jwks-ca contains a private key; use a file with only certificates");
    Ok(text.trim().lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

fn read_text(path: &Path) -> anyhow::Result<String> {
    let bytes = read_start(path, FILE_BYTES_MAX as u64 + 1)?;
    ensure!(bytes.len() <= FILE_BYTES_MAX, "the file exceeds the limit of {FILE_BYTES_MAX} bytes; check the path");
    Ok(quorate_pki::text::decode(&bytes)?.into_owned())
}

fn add_issuer(args: &AddIssuerArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let url = &args.url;
    let issuer = Issuer { url: url.clone(), keys: args.key_source()? };
    let nonce = getrandom::u32().map_err(|error| anyhow!("failed to generate an ID: {error}"))?;
    let is_stored = |policy: &AccessPolicy| policy.issuer(url).is_some_and(|(_, stored)| *stored == issuer);
    session::run(&args.member, connector, async |session| {
        if is_stored(session.policy()) {
            output::print(format!("issuer {url} already exists with these keys\n").as_bytes())?;
            return Ok(CommandOutcome::Success);
        }
        let is_replacement = session.policy().issuer(url).is_some();
        let change = session.policy().issuer_change(issuer.clone(), session.now(), nonce);
        session.apply(&change).await?;
        ensure!(
            is_stored(session.policy()),
            "the issuer {url} was changed concurrently; check `quorate access issuer list` and retry"
        );
        if is_replacement {
            output::print(format!("replaced the keys of issuer {url}\n").as_bytes())?;
            return Ok(session::confirmed_outcome(session));
        }
        output::print(format!("created issuer {url}\n").as_bytes())?;
        Ok(CommandOutcome::Success)
    })
}

fn revoke_issuer(url: &ClaimText, member: &MemberArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    session::run(member, connector, async |session| {
        let change = session.policy().issuer_revocation(url);
        if change.is_empty() {
            output::print_stderr(&unknown_issuer(session.policy(), url));
            return Ok(CommandOutcome::NotFound);
        }
        session.apply(&change).await?;
        let rules = change.credential_entries().filter(|(id, _)| CredentialKind::of_id(id) == CredentialKind::Trust);
        output::print(format!("revoked issuer {url} and {}\n", plural(rules.count(), "trust rule")).as_bytes())?;
        Ok(session::confirmed_outcome(session))
    })
}

/// Returns the issuers by URL, with their creation times. As on the nodes, the last entry of a URL applies.
fn issuers(policy: &AccessPolicy) -> BTreeMap<&str, (&Issuer, WallTime)> {
    let mut issuers = BTreeMap::new();
    for (_, credential) in policy.credentials() {
        if let Verifier::Issuer(issuer) = &credential.verifier {
            issuers.insert(issuer.url.as_str(), (issuer, credential.created));
        }
    }
    issuers
}

/// Returns the error for a URL without an issuer. It names one that differs only in case, scheme or a trailing slash.
fn unknown_issuer(policy: &AccessPolicy, url: &ClaimText) -> String {
    let simplify = |url: &str| url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/').to_lowercase();
    let remedy = match issuers(policy).into_keys().find(|other| simplify(other) == simplify(url.as_str())) {
        Some(other) => format!("did you mean {other}? The URL must equal the claim `iss` of the tokens exactly"),
        None => "see `quorate access issuer list` and `quorate access issuer add`".to_owned(),
    };
    format!("error: the issuer {url} does not exist; nothing was changed; {remedy}")
}

fn issuer_rows(policy: &AccessPolicy) -> Vec<Json> {
    let rows = issuers(policy).into_values().map(|(Issuer { url, keys }, created)| {
        let mut row = json!({
            "url": url,
            "keys": keys.to_string(),
            "jwks": null,
            "jwks_url": null,
            "jwks_ca": null,
            "created": output::format_time(created),
        });
        match keys {
            KeySource::Stored(document) => row["jwks"] = serde_json::from_str(document).unwrap_or_default(),
            KeySource::Fetched { url, authorities } => {
                row["jwks_url"] = json!(url);
                row["jwks_ca"] = json!(authorities);
            }
        }
        row
    });
    rows.collect()
}

fn add_trust_rule(args: AddTrustArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let AddTrustArgs { principal, issuer, audience, subject, json, member } = args;
    let rule = TrustRule { issuer, audience, subject };
    let (nonce, secret) = generate_trust_secret()?;
    session::run(&member, connector, async |session| {
        if session.policy().issuer(&rule.issuer).is_none() {
            output::print_stderr(&unknown_issuer(session.policy(), &rule.issuer));
            return Ok(CommandOutcome::NotFound);
        }
        let created = session.policy().trust_rule_id(&principal, &rule).is_none();
        if created {
            let change = AccessPolicy::new_trust_rule(principal.clone(), rule.clone(), secret, session.now(), nonce);
            session.apply(&change).await?;
        }
        let id = session.policy().trust_rule_id(&principal, &rule).context("the rule was revoked concurrently")?;
        let text = match (json, created) {
            (true, _) => json!({ "id": id, "principal": principal, "created": created }).to_string(),
            (false, true) => format!("created trust rule {id}"),
            (false, false) => format!("trust rule {id} already exists"),
        };
        output::print(format!("{text}\n").as_bytes())?;
        warn_of_missing_grants(session.policy(), &principal);
        Ok(CommandOutcome::Success)
    })
}

fn trust_rows(policy: &AccessPolicy) -> Vec<Json> {
    let rows = policy.trust_rules().map(|(id, credential, rule)| {
        json!({
            "id": id,
            "principal": credential.principal,
            "issuer": rule.issuer,
            "audience": rule.audience,
            "subject": rule.subject,
            "created": output::format_time(credential.created),
        })
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The public key of RFC 7517, appendix A.1, with sorted fields.
    const KEY: &str = concat!(
        r#"{"crv":"P-256","kty":"EC","x":"MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4","#,
        r#""y":"4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM"}"#
    );

    fn read_file(read: fn(&Path) -> anyhow::Result<String>, content: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), content).unwrap();
        read(file.path()).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn key_set_is_stored_alike_in_every_layout_and_encoding() {
        let text = format!("\u{feff}{{\r\n  \"note\": 1,\r\n  \"keys\": [ {KEY} ]\r\n}}\r\n");
        let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [text.as_bytes(), utf_16.as_slice()] {
            assert_eq!(read_file(read_key_set, content).unwrap(), format!(r#"{{"keys":[{KEY}]}}"#));
        }
    }

    #[test]
    fn wrong_key_files_are_refused_without_quoting_them() {
        let large = " ".repeat(FILE_BYTES_MAX + 1);
        for (content, reason) in [
            (r#"{"keys":[{"kty":"oct","k":"hunter2"}]}"#, "private key"),
            (r#""hunter2""#, "not JSON"),
            (large.as_str(), "exceeds the limit"),
        ] {
            let error = read_file(read_key_set, content.as_bytes()).unwrap_err();
            assert!(error.contains(reason) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn ca_file_loses_carriage_returns_and_cannot_have_a_private_key() {
        let certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(read_file(read_authorities, certificate.replace('\n', "\r\n").as_bytes()).unwrap(), certificate);
        let both = format!("{certificate}{}", certificate.replace("CERTIFICATE", "EC PRIVATE KEY"));
        assert!(read_file(read_authorities, both.as_bytes()).unwrap_err().contains("contains a private key"));
    }

    #[test]
    fn unknown_issuer_names_one_with_a_similar_url() {
        let issuer = Issuer { url: "https://k8s.example".parse().unwrap(), keys: KeySource::Stored(String::new()) };
        let policy = AccessPolicy::default().issuer_change(issuer, WallTime::default(), 0);
        let error = |url: &str| unknown_issuer(&policy, &url.parse().unwrap());
        for url in ["https://k8s.example/", "https://K8S.example", "k8s.example"] {
            assert!(error(url).contains("did you mean https://k8s.example?"), "{url}");
        }
        assert!(error("https://ci.example").contains("issuer add"));
    }
}
