//! The operations of STS.
//!
//! A `RoleArn` never changes the principal. It is compared with that of the caller's credential, or selects among the
//! trust rules of a web identity, so that a caller who asks for a narrow role does not silently get another.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quorate_frontend::access::{Chaining, SessionClaims, SessionOrigin, SessionPolicy, Signer};
use quorate_frontend::{HttpPeer, request_record};
use quorate_pki::Role;
use quorate_protocol::access::{AccessPolicy, ClaimText, SigningCredential, TrustError};
use quorate_protocol::formats::GatedFix;
use quorate_protocol::types::WallTime;
use quorate_protocol::version::TokenKey;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::error::{ErrorCode, StsError};
use crate::parameters::{Parameters, shown};
use crate::service::StsService;
use crate::web_token::WebToken;
use crate::xml::Elements;

const API_VERSION: &str = "2011-06-15";
/// The limits of a session's lifetime in seconds, and its default, as at AWS.
const SECONDS_MIN: u64 = 15 * 60;
const SECONDS_DEFAULT: u64 = 60 * 60;
const SECONDS_MAX: u64 = 12 * 60 * 60;
/// The longest lifetime of a session that another session starts, as at AWS.
const CHAINED_SECONDS_MAX: u64 = 60 * 60;
const SESSION_NAME_BYTES_MAX: usize = 64;
/// The name of a session whose caller gives none, as `MinIO`'s clients do.
const SESSION_NAME_DEFAULT: &str = "session";

/// A supported value of the parameter `Action`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    AssumeRole,
    AssumeRoleWithWebIdentity,
    GetCallerIdentity,
}

impl Operation {
    /// Returns the value of the `route` label in metrics.
    pub(crate) const fn route(self) -> &'static str {
        match self {
            Self::AssumeRole => "sts AssumeRole",
            Self::AssumeRoleWithWebIdentity => "sts AssumeRoleWithWebIdentity",
            Self::GetCallerIdentity => "sts GetCallerIdentity",
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.route().trim_start_matches("sts ")
    }

    /// Takes the parameters `Action` and `Version`.
    pub(crate) fn take(parameters: &mut Parameters) -> Result<Self, StsError> {
        let all = [Self::GetCallerIdentity, Self::AssumeRole, Self::AssumeRoleWithWebIdentity];
        let action = parameters.take("Action");
        let Some(operation) = all.into_iter().find(|operation| action.as_deref() == Some(operation.name())) else {
            let names = all.map(Self::name).join(", ");
            return Err(ErrorCode::InvalidAction.with(match action {
                Some(action) => format!("{} is not supported; Quorate's STS has {names}", shown(&action)),
                None => format!("the parameter Action is missing; Quorate's STS has {names}"),
            }));
        };
        match parameters.take("Version").as_deref() {
            None | Some(API_VERSION) => Ok(operation),
            Some(_) => Err(ErrorCode::InvalidAction.with(format!("invalid Version; use {API_VERSION}"))),
        }
    }
}

/// The session for which a caller asks.
struct SessionRequest {
    /// The principal that `RoleArn` names.
    role: Option<String>,
    name: String,
    seconds: u64,
    policy: Option<String>,
    /// The context token key from which the keys of the session are derived.
    token_key: TokenKey,
}

impl SessionRequest {
    fn take(service: &StsService, parameters: &mut Parameters) -> Result<Self, StsError> {
        let view = service.backend.view().ok_or_else(Failure::uninitialized)?;
        if !view.formats.enables(GatedFix::SharedCluster) {
            return Err(ErrorCode::InvalidAction.with(format!(
                "sessions need format level {}; upgrade all nodes, and run `quorate cluster enable-formats`",
                GatedFix::SharedCluster.level()
            )));
        }
        parameters.ignore_empty("PolicyArns");
        // An ARN that is not that of a role names no principal.
        let role = |arn: String| arn.rsplit_once(":role/").map_or_default(|(_, name)| name.to_owned());
        Ok(Self {
            role: parameters.take("RoleArn").map(role),
            name: parameters.take("RoleSessionName").map_or(Ok(SESSION_NAME_DEFAULT.to_owned()), validate_name)?,
            seconds: parameters.take("DurationSeconds").map_or(Ok(SECONDS_DEFAULT), |text| parse_seconds(&text))?,
            policy: parameters.take("Policy").map(validate_policy).transpose()?,
            token_key: view.token_keys.current,
        })
    }

    /// Returns the elements that describe a new session of `parent`.
    fn start(
        self,
        service: &StsService,
        parent: &SigningCredential,
        subject: Option<ClaimText>,
        chaining: Chaining,
    ) -> Elements {
        let origin = Arc::new(SessionOrigin { parent: parent.id.clone(), name: self.name, subject });
        request_record::update(|record| record.session = Some(origin.clone()));
        let (id, arn) = describe_session(service, parent.principal.as_str(), &origin);
        // Responses state the expiry in whole seconds. A session ends with its parent, and its client should know.
        let requested = service.backend.now().as_millis() / 1000 + self.seconds;
        let expires = parent.expires.map_or(requested, |end| requested.min(end.as_millis() / 1000));
        let expiration = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(expires));
        let claims =
            SessionClaims { origin, expires: WallTime::from_millis(expires * 1000), policy: self.policy, chaining };
        let credentials = claims.issue(parent, self.token_key);
        let credentials = Elements::default()
            .text("AccessKeyId", &credentials.key_id)
            .text("SecretAccessKey", credentials.secret.expose())
            .text("SessionToken", credentials.token.expose())
            .text("Expiration", &expiration.to_string());
        let user = Elements::default().text("AssumedRoleId", &id).text("Arn", &arn);
        Elements::default().group("Credentials", &credentials).group("AssumedRoleUser", &user)
    }
}

fn validate_name(name: String) -> Result<String, StsError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte);
    if (1..=SESSION_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(name);
    }
    let message = format!("invalid RoleSessionName; use up to {SESSION_NAME_BYTES_MAX} letters, digits and _+=,.@-");
    Err(ErrorCode::Validation.with(message))
}

/// Shortens a lifetime that is too long, because `MinIO`'s clients ask for that of their token, which can be a week.
fn parse_seconds(text: &str) -> Result<u64, StsError> {
    match text.parse() {
        Ok(seconds @ SECONDS_MIN..) => Ok(SECONDS_MAX.min(seconds)),
        _ => Err(ErrorCode::Validation.with(format!("invalid DurationSeconds; use {SECONDS_MIN} to {SECONDS_MAX}"))),
    }
}

fn validate_policy(document: String) -> Result<String, StsError> {
    match SessionPolicy::parse(&document) {
        Ok(_) => Ok(document),
        Err(reason) if document.len() > SessionPolicy::BYTES_MAX => {
            Err(ErrorCode::PackedPolicyTooLarge.with(format!("{reason}; remove its whitespace, or use wildcards")))
        }
        Err(reason) => Err(ErrorCode::MalformedPolicyDocument.with(format!(
            "{reason}; a session policy can allow or deny actions of S3 on its resources, with the wildcard *, and can \
             allow listings on the conditions StringEquals and StringLike for s3:prefix and s3:delimiter"
        ))),
    }
}

/// Returns the user ID and the ARN of a session.
fn describe_session(service: &StsService, principal: &str, origin: &SessionOrigin) -> (String, String) {
    let name = &origin.name;
    (format!("{principal}:{name}"), format!("arn:aws:sts::{}:assumed-role/{principal}/{name}", service.account))
}

pub(crate) fn get_caller_identity(
    service: &StsService,
    signer: &Signer,
    parameters: Parameters,
) -> Result<Elements, StsError> {
    parameters.finish(Operation::GetCallerIdentity.name())?;
    let parent = service.backend.session_parent(signer.credential_id())?;
    let principal = parent.principal.as_str();
    let (id, arn) = match signer.session() {
        Some(session) => describe_session(service, principal, session.origin()),
        None => (principal.to_owned(), format!("arn:aws:iam::{}:user/{principal}", service.account)),
    };
    Ok(Elements::default().text("Arn", &arn).text("UserId", &id).text("Account", &service.account))
}

pub(crate) fn assume_role(
    service: &StsService,
    signer: &Signer,
    mut parameters: Parameters,
) -> Result<Elements, StsError> {
    let mut request = SessionRequest::take(service, &mut parameters)?;
    // These matter only to the trust policies and the condition keys of IAM.
    parameters.take("ExternalId");
    parameters.take("SourceIdentity");
    parameters.ignore_list("Tags");
    parameters.ignore_list("TransitiveTagKeys");
    parameters.ignore_empty("ProvidedContexts");
    parameters.finish(Operation::AssumeRole.name())?;

    let backend = &service.backend;
    let parent = backend.session_parent(signer.credential_id())?;
    let principal = &parent.principal;
    if request.role.as_deref().is_some_and(|role| role != principal.as_str()) {
        let arn = format!("arn:aws:iam::{}:role/{principal}", service.account);
        let reason = format!("{principal} cannot assume another role; set RoleArn to {arn}, and narrow it with Policy");
        return Err(backend.deny(reason).into());
    }
    let mut subject = None;
    if let Some(session) = signer.session() {
        if session.chaining() == Chaining::Denied {
            let reason = "this session cannot start another one; call AssumeRole with a permanent key, or with the \
                          session of a web identity that has no policy";
            return Err(backend.deny(reason.to_owned()).into());
        }
        request.seconds = request.seconds.min(CHAINED_SECONDS_MAX);
        subject.clone_from(&session.origin().subject);
    }
    Ok(request.start(service, &parent, subject, Chaining::Denied))
}

pub(crate) async fn assume_web_identity(
    service: &StsService,
    peer: &HttpPeer,
    mut parameters: Parameters,
) -> Result<Elements, StsError> {
    let request = SessionRequest::take(service, &mut parameters)?;
    let token = parameters.take("WebIdentityToken");
    let token = token.ok_or_else(|| ErrorCode::Validation.with("the parameter WebIdentityToken is missing"))?;
    parameters.finish(Operation::AssumeRoleWithWebIdentity.name())?;

    let backend = &service.backend;
    let token = WebToken::decode(&token)?;
    let (issuer_id, issuer) = find_in_policy(service, |policy| {
        let unknown = "the issuer of the token is unknown; an administrator can run `quorate access issuer add`";
        let (id, issuer) =
            policy.issuer(token.issuer()).ok_or_else(|| ErrorCode::InvalidIdentityToken.with(unknown))?;
        Ok((id.to_owned(), issuer.clone()))
    })?;
    let keys = service.keys.get(&issuer_id, &issuer, token.key_id(), backend.instant()).await?;
    let identity = token.verify(&keys, backend.now())?;
    let (rule_id, audience) = find_in_policy(service, |policy| {
        let (id, rule) = policy.find_trust_rule(&identity, request.role.as_deref()).map_err(|error| {
            let code =
                if error == TrustError::Audience { ErrorCode::InvalidIdentityToken } else { ErrorCode::AccessDenied };
            code.with(format!("{error}; the subject is {}", identity.subject))
        })?;
        Ok((id.to_owned(), rule.audience.clone()))
    })?;
    let parent = backend.session_parent(&rule_id)?;
    let principal = Role::Client((&parent.principal).into());
    peer.set_authenticated(&principal);
    backend.admit_request(&principal)?;

    // A catalog that runs as a web identity narrows its session for each table.
    let chaining = if request.policy.is_none() { Chaining::Allowed } else { Chaining::Denied };
    let elements = request.start(service, &parent, Some(identity.subject.clone()), chaining);
    Ok(elements
        .text("SubjectFromWebIdentityToken", identity.subject.as_str())
        .text("Audience", audience.as_str())
        .text("Provider", identity.issuer.as_str()))
}

/// Runs a lookup in the access policy. Its error counts as a denial, and is retryable if the policy may be outdated.
fn find_in_policy<T>(
    service: &StsService,
    lookup: impl Fn(&AccessPolicy) -> Result<T, StsError>,
) -> Result<T, StsError> {
    let mut found = None;
    let checked = service.backend.check_policy(&mut |policy| {
        found.insert(lookup(policy)).as_ref().map(drop).map_err(|error| error.message.clone())
    });
    match checked {
        Err(failure) if failure.code != FailureCode::NotAllowed => Err(failure.into()),
        _ => found.expect("only the lookup can succeed or deny"),
    }
}
