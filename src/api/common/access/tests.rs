//! Tests of session tokens, session policies and the decision about a signed request.

use std::sync::Arc;

use axum::http::HeaderMap;
use quorate_protocol::access::AccessLevel::{self, Admin, Read, Write};
use quorate_protocol::access::{AccessPolicy, AccessSecret, CLAIM_BYTES_MAX, Resource, ResourcePattern};
use quorate_protocol::types::WallTime;
use quorate_protocol::version::{TokenKey, TokenKeys};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::S3Action::{DeleteObject, GetBucketLocation, GetObject, ListBucket, PutBucketPolicy, PutObject};
use super::{
    Access, Chaining, S3Action, S3Actions, SessionClaims, SessionCredentials, SessionOrigin, SessionPolicy, Signer,
};
use crate::fake_node::{FakeBackend, sign_v4};
use crate::sigv4::{SESSION_TOKEN, Signature, SignatureError, SignedContent, Verifier};
use crate::{Authenticator as _, ClusterView as _};

const DATE: &str = "20250720T082640Z";
const NOW: WallTime = WallTime::from_millis(1_753_000_000_000);
const EXPIRES: WallTime = WallTime::from_millis(1_753_003_600_000);
const PARENT: &str = "parent";
const PARENT_SECRET: &str = "secret-of-the-parent";

/// Returns a node on which the principal `etl` has an access key with the ID `id`, and no grants.
fn node_with_key(id: &str) -> FakeBackend {
    let node = FakeBackend::new();
    node.set_time(NOW);
    let secret = AccessSecret::new(PARENT_SECRET.to_owned());
    node.change_policy(AccessPolicy::new_access_key("etl".parse().unwrap(), id.to_owned(), secret, NOW));
    node
}

fn grant(node: &FakeBackend, pattern: &str, level: Option<AccessLevel>) {
    let pattern: ResourcePattern = pattern.parse().unwrap();
    node.change_policy(node.policy().unwrap().grant_change(&"etl".parse().unwrap(), &[pattern], level, NOW));
}

fn issue_for(node: &FakeBackend, origin: SessionOrigin, policy: Option<String>) -> SessionCredentials {
    let parent = node.session_parent(&origin.parent).unwrap();
    let claims = SessionClaims { origin: Arc::new(origin), expires: EXPIRES, policy, chaining: Chaining::Denied };
    claims.issue(&parent, node.view().unwrap().token_keys.current)
}

fn issue(node: &FakeBackend, policy: Option<String>) -> SessionCredentials {
    issue_for(node, SessionOrigin { parent: PARENT.into(), name: "job".to_owned(), subject: None }, policy)
}

/// Verifies a form that has the given session tokens.
fn verify_parts(node: &FakeBackend, key_id: &str, secret: &str, tokens: &[&str]) -> Result<Signer, SignatureError> {
    let scope = "20250720/any/s3/aws4_request";
    let credential = format!("{key_id}/{scope}");
    let hex = sign_v4(secret, scope, "form");
    let signature = Signature::from_form(&credential, DATE, &hex, EXPIRES)?;
    let mut headers = HeaderMap::new();
    for token in tokens {
        headers.append(SESSION_TOKEN, axum::http::HeaderValue::from_str(token).unwrap());
    }
    Ok(Verifier::new(Arc::new(node.clone())).verify(&signature, &headers, &SignedContent::Text(b"form"))?.0)
}

fn verify(node: &FakeBackend, session: &SessionCredentials) -> Result<Signer, SignatureError> {
    verify_parts(node, &session.key_id, session.secret.expose(), &[session.token.expose()])
}

fn document(statements: &[Value]) -> String {
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

fn parse(statements: &[Value]) -> SessionPolicy {
    SessionPolicy::parse(&document(statements)).unwrap()
}

/// Returns a statement. `actions` and `paths` are lists with spaces between their elements.
fn statement(effect: &str, actions: &str, paths: &str) -> Value {
    let arn = |path: &str| if path == "*" { path.to_owned() } else { format!("arn:aws:s3:::{path}") };
    let resources: Vec<_> = paths.split(' ').map(arn).collect();
    json!({ "Effect": effect, "Action": actions.split(' ').collect::<Vec<_>>(), "Resource": resources })
}

fn allow(actions: &str, paths: &str) -> Value {
    statement("Allow", actions, paths)
}

fn with(mut statement: Value, key: &str, value: Value) -> Value {
    statement[key] = value;
    statement
}

fn with_prefixes(statement: Value, prefixes: &[&str]) -> Value {
    with(statement, "Condition", json!({ "StringLike": { "s3:prefix": prefixes } }))
}

const fn object(key: &str) -> Resource<'_> {
    Resource::Object { bucket: "lake", key }
}

const fn listing(prefix: &str) -> Resource<'_> {
    Resource::Listing { bucket: "lake", prefix, delimiter: "/" }
}

#[test]
fn session_verifies_on_another_node_as_its_parent() {
    let session = issue(&node_with_key(PARENT), None);
    let signer = verify(&node_with_key(PARENT), &session).unwrap();
    assert_eq!(signer.credential_id(), PARENT);
    assert_eq!(*signer.principal(), quorate_pki::Role::client("etl").unwrap());
    assert_eq!(signer.session().unwrap().origin().name, "job");
    let logged = format!("{session:?} {signer:?}");
    for secret in [session.secret.expose(), session.token.expose(), PARENT_SECRET] {
        assert!(!logged.contains(secret), "{logged}");
    }
}

#[test]
fn changed_or_truncated_session_token_is_refused() {
    let node = node_with_key(PARENT);
    let session = issue(&node, Some(document(&[allow("s3:GetObject", "lake/a/*")])));
    verify(&node, &session).unwrap();
    let token = session.token.expose();
    let mut variants = vec![format!("{token}A"), format!("{token}="), token.repeat(20)];
    for (at, old) in token.char_indices() {
        let new = if old == 'A' { 'B' } else { 'A' };
        variants.push(format!("{}{new}{}", &token[..at], &token[at + 1..]));
        variants.extend((at > 0).then(|| token[..at].to_owned()));
    }
    for variant in variants {
        let result = verify_parts(&node, &session.key_id, session.secret.expose(), &[&variant]);
        assert_eq!(result.err(), Some(SignatureError::SessionToken), "{variant}");
    }
}

#[test]
fn session_token_works_only_with_its_own_key_id_and_secret() {
    let node = node_with_key(PARENT);
    let narrow = issue(&node, Some(document(&[allow("s3:GetObject", "lake/a/*")])));
    let wide = issue(&node, None);
    let narrow_secret = narrow.secret.expose();
    let token = wide.token.expose();
    // The second round finds the session in the cache.
    for _ in 0..2 {
        for (key_id, secret, expected) in [
            (narrow.key_id.as_str(), narrow_secret, SignatureError::SessionToken),
            (PARENT, PARENT_SECRET, SignatureError::SessionToken),
            (wide.key_id.as_str(), narrow_secret, SignatureError::Mismatch),
            (wide.key_id.as_str(), PARENT_SECRET, SignatureError::Mismatch),
        ] {
            assert_eq!(verify_parts(&node, key_id, secret, &[token]).err(), Some(expected));
        }
    }
    let with_tokens = |tokens: &[&str]| verify_parts(&node, &wide.key_id, wide.secret.expose(), tokens).err();
    assert_eq!(with_tokens(&[token, token]), Some(SignatureError::SessionToken));
    assert!(matches!(with_tokens(&[]), Some(SignatureError::AccessKey(_))));
}

#[test]
fn session_expires_for_new_requests_but_not_for_running_ones() {
    let node = node_with_key(PARENT);
    let cached = issue(&node, None);
    node.set_time(WallTime::from_millis(EXPIRES.as_millis() - 1));
    let running = verify(&node, &cached).unwrap();
    node.set_time(EXPIRES);
    for session in [cached, issue(&node, None)] {
        assert_eq!(verify(&node, &session).err(), Some(SignatureError::ExpiredSession));
    }
    assert_eq!(running.renew(&node), Ok(()));
}

#[test]
fn session_ends_with_its_parent_or_its_context_token_key() {
    let node = node_with_key(PARENT);
    let cached = issue(&node, None);
    let unused = issue(&node, None);
    let running = verify(&node, &cached).unwrap();
    let assert_ended = |node: &FakeBackend| {
        assert_eq!(verify(node, &cached).err(), Some(SignatureError::SessionToken));
        assert_eq!(verify(node, &unused).err(), Some(SignatureError::SessionToken));
        assert_eq!(running.renew(node), Err(SignatureError::SessionToken));
    };
    let first = node.view().unwrap().token_keys.current;
    let key = |rotations: u8| TokenKey::new(first.id().wrapping_add(rotations), [100 + rotations; 16]);
    let with_keys = |current, previous| node.with_view(|view| view.token_keys = TokenKeys { current, previous });
    verify(&with_keys(key(1), Some(first)), &cached).unwrap();
    assert_ended(&with_keys(key(2), Some(key(1))));
    // Another cluster has a key with the same ID, and a copy of the parent.
    assert_ended(&with_keys(key(0), None));
    node.change_policy(AccessPolicy::credential_revocation(PARENT.to_owned()));
    assert_ended(&node);
}

#[test]
fn largest_session_token_is_under_4_kib() {
    let id = "k".repeat(128);
    let node = node_with_key(&id);
    let subject = Some("s".repeat(CLAIM_BYTES_MAX).parse().unwrap());
    let origin = SessionOrigin { parent: id.into(), name: "n".repeat(64), subject };
    let policy = format!("{:1$}", document(&[allow("s3:*", "*")]), SessionPolicy::BYTES_MAX);
    assert!(SessionPolicy::parse(&format!("{policy} ")).unwrap_err().contains("2049 bytes"));
    let session = issue_for(&node, origin, Some(policy));
    assert!(session.token.expose().len() < 4096);
    verify(&node, &session).unwrap();
}

#[test]
fn session_follows_the_grants_and_with_a_policy_reaches_only_s3() {
    let node = node_with_key(PARENT);
    let plain = verify(&node, &issue(&node, None)).unwrap();
    let narrowed = verify(&node, &issue(&node, Some(document(&[allow("*", "*")])))).unwrap();
    let put = Access { resource: object("k"), level: Write, actions: PutObject.into() };
    let table = Access::new(Resource::DynamoDb("things"), Read);
    let allowed =
        || [&plain, &narrowed].map(|signer| [put, table].map(|access| signer.authorize(&node, access).is_ok()));
    grant(&node, "bucket:lake", Some(Write));
    grant(&node, "dynamodb:*", Some(Write));
    assert_eq!(allowed(), [[true, true], [true, false]]);
    // A check that names no action must not pass for one that is allowed.
    narrowed.authorize(&node, Access::new(object("k"), Read)).unwrap_err();
    grant(&node, "bucket:lake", Some(Read));
    grant(&node, "dynamodb:*", None);
    assert_eq!(allowed(), [[false; 2]; 2]);
}

#[test]
fn denial_by_a_session_policy_names_the_missing_action_but_no_key() {
    let node = node_with_key(PARENT);
    let signer = verify(&node, &issue(&node, Some(document(&[allow("s3:GetObject", "*")])))).unwrap();
    let actions = S3Actions::from(GetObject) | PutObject;
    let message = signer.check_session(&node, object("salaries"), actions).unwrap_err().message;
    assert!(message.contains("allow s3:PutObject on") && !message.contains("salaries"), "{message}");
}

/// Returns statements of the shapes that catalogs generate for writing the table `lake/db/t`.
fn catalog_policies() -> [(&'static str, Vec<Value>); 5] {
    let list = |prefixes: &[&str]| with_prefixes(allow("s3:ListBucket", "lake"), prefixes);
    let location = || allow("s3:GetBucketLocation", "lake");
    let read = || allow("s3:GetObject s3:GetObjectVersion", "lake/db/t/*");
    let write = || allow("s3:PutObject s3:DeleteObject", "lake/db/t/*");
    let kms = |arn: &str| with(allow("kms:Decrypt kms:GenerateDataKey*", "*"), "Resource", json!(arn));
    let named = |statement, id: &str| with(with(statement, "Sid", json!(id)), "Principal", json!("*"));
    let no_resource = json!({ "Effect": "Allow", "Action": ["s3:GetObject", "s3:GetObjectVersion"] });
    let polaris =
        vec![write(), kms("arn:aws:kms:eu-west-1:1:key/*"), list(&["db/t/*"]), location(), read(), no_resource];
    let actions = "s3:GetObject s3:PutObject s3:DeleteObject s3:AbortMultipartUpload s3:ListMultipartUploadParts";
    let lakekeeper = vec![
        named(allow(actions, "lake/db/t/ lake/db/t/*"), "TableAccess"),
        named(with(list(&[]), "Condition", json!({ "StringLike": { "s3:prefix": "db/t/*" } })), "ListBucketForFolder"),
    ];
    let unity = vec![
        allow("s3:GetO* s3:PutO* s3:DeleteO* s3:*Multipart*", "lake/db/t/* lake/db/t"),
        list(&["db/t", "db/t/", "db/t/*"]),
        with(kms("*"), "Condition", json!({ "StringLike": { "kms:ViaService": "s3.*.amazonaws.com" } })),
    ];
    let nessie = vec![
        list(&["db/t", "db/t/*", "*/db/t", "*/db/t/*", "*/*/*/*/db/t", "*/*/*/*/db/t/*"]),
        allow("s3:GetObject s3:PutObject s3:DeleteObject", "lake/db/t/* lake/*/db/t/* lake/*/*/*/*/db/t/*"),
    ];
    let in_china = with(write(), "Resource", json!("arn:aws-cn:s3:::lake/db/t/*"));
    let gravitino = vec![in_china, list(&["db/t", "db/t/*"]), location(), read()];
    [("Polaris", polaris), ("Lakekeeper", lakekeeper), ("Unity", unity), ("Nessie", nessie), ("Gravitino", gravitino)]
}

#[test]
fn policies_of_catalogs_allow_their_table_and_not_its_neighbor() {
    for (catalog, statements) in catalog_policies() {
        let policy = parse(&statements);
        for (folder, expected) in
            [("db/t/", true), ("db/t/data/", true), ("db/t2/", false), ("db/", false), ("", false)]
        {
            let key = format!("{folder}file");
            for action in [GetObject, PutObject, DeleteObject] {
                assert_eq!(policy.allows(action.into(), object(&key)), expected, "{catalog}: {action:?} {key}");
            }
            assert_eq!(policy.allows(ListBucket.into(), listing(folder)), expected, "{catalog}: {folder}");
        }
        for (bucket, expected) in [("lake", true), ("lake2", false)] {
            assert_eq!(policy.allows(GetObject.into(), Resource::Object { bucket, key: "db/t/k" }), expected);
            // These are `HeadBucket`, and the head of `DeleteObjects`.
            for actions in [ListBucket.into(), S3Actions::NONE] {
                assert_eq!(policy.allows(actions, Resource::BucketPart(bucket)), expected, "{catalog}: {bucket}");
            }
        }
        assert!(!policy.allows(PutBucketPolicy.into(), Resource::Bucket("lake")), "{catalog}");
        assert!(!policy.allows(S3Action::ListAllMyBuckets.into(), Resource::Everything), "{catalog}");
    }
}

#[test]
fn policy_with_an_unsupported_part_is_refused_by_name() {
    let changed = |key: &str, value| with(allow("s3:GetObject", "lake/*"), key, value);
    let deny = || statement("Deny", "s3:*", "*");
    for (refused, name) in [
        (changed("NotAction", json!("s3:PutObject")), "NotAction"),
        (changed("NotResource", json!("*")), "NotResource"),
        (changed("NotPrincipal", json!("*")), "NotPrincipal"),
        (changed("Principal", json!({ "AWS": "etl" })), "Principal"),
        (changed("Effect", json!("deny")), "Effect"),
        (changed("Action", json!([])), "Action"),
        (changed("Condition", json!({ "IpAddress": { "aws:SourceIp": "10.0.0.0/8" } })), "IpAddress"),
        (changed("Condition", json!({ "StringEquals": { "s3:x-amz-acl": "private" } })), "s3:x-amz-acl"),
        (changed("Resource", json!("lake/*")), "lake/*"),
        (changed("Resource", json!("arn:aws:s3:eu-west-1:1:accesspoint/a")), "accesspoint"),
        (allow("s3:GetObjekt", "*"), "s3:GetObjekt"),
        (allow("s3:Get?bject", "*"), "s3:Get?bject"),
        (allow("s*:GetObject", "*"), "s*:GetObject"),
        (allow("s3:GetObject dynamodb:GetItem", "*"), "dynamodb:GetItem"),
        (allow("s3:GetObject", "lake/a?"), "lake/a?"),
        (allow("s3:GetObject", "lake/\0"), "Resource"),
        (allow("s3:GetObject", "lake/${aws:username}/*"), "${aws:username}"),
        (with_prefixes(allow("s3:ListBucket", "lake"), &["${aws:userid}/*"]), "${aws:userid}"),
        (with_prefixes(deny(), &["private/*"]), "Condition"),
        (with(deny(), "Resource", json!([])), "Resource"),
        (with(deny(), "Resource", json!("arn:aws:kms:eu-west-1:1:key/*")), "Resource"),
        (json!({ "Effect": "Deny", "Action": "s3:*" }), "Resource"),
    ] {
        let reason = SessionPolicy::parse(&document(&[allow("s3:*", "*"), refused])).expect_err(name);
        assert!(reason.starts_with("statement 2") && reason.contains(name), "{name}: {reason}");
    }
    let repeated = r#"{"Statement":{"Effect":"Deny","Effect":"Allow","Action":"*","Resource":"*"}}"#;
    for (refused, name) in
        [("", "JSON"), ("{}", "Statement"), (r#"{"Statement":[]}"#, "Statement"), (repeated, "Effect")]
    {
        assert!(SessionPolicy::parse(refused).expect_err(refused).contains(name), "{refused}");
    }
}

#[test]
fn deny_wins_in_any_order_and_dropped_statements_allow_nothing() {
    let all = || allow("s3:*", "*");
    let deny = || statement("Deny", "kms:Decrypt S3:getobject", "lake/private/*");
    for policy in [parse(&[all(), deny()]), parse(&[deny(), all()])] {
        assert!(policy.allows(GetObject.into(), object("k")) && policy.allows(PutObject.into(), object("private/k")));
        assert!(!policy.allows(GetObject.into(), object("private/k")));
        assert!(!policy.allows(S3Actions::from(GetObject) | PutObject, object("private/k")));
    }
    let no_resource = json!({ "Effect": "Allow", "Action": "s3:*" });
    for only in [allow("kms:*", "*"), statement("Deny", "*", "*"), statement("Deny", "dynamodb:*", "*"), no_resource] {
        let policy = parse(&[only]);
        assert!(!policy.allows(GetObject.into(), object("k")), "{policy:?}");
        assert!(!policy.allows(S3Actions::NONE, Resource::BucketPart("lake")), "{policy:?}");
    }
}

#[test]
fn escapes_and_exact_conditions_have_no_wildcards() {
    for (pattern, inside, outside) in [
        ("${*}/*", "*/k", "a/k"),
        ("a${?}", "a?", "ab"),
        ("${$}{aws:username}", "${aws:username}", "etl"),
        ("${$}{${*}}", "${*}", "*"),
        ("\u{e9}$*", "\u{e9}$\0", "\u{e9}"),
    ] {
        let get = allow("s3:GetObject", &format!("lake/{pattern}"));
        let policy = parse(&[get, with_prefixes(allow("s3:ListBucket", "lake"), &[pattern])]);
        let allows = |path: &str| {
            [policy.allows(GetObject.into(), object(path)), policy.allows(ListBucket.into(), listing(path))]
        };
        assert_eq!([allows(inside), allows(outside)], [[true; 2], [false; 2]], "{pattern}");
    }
    let exact = json!({ "StringEquals": { "s3:prefix": "a*", "s3:delimiter": "/" } });
    let policy = parse(&[with(allow("s3:*", "*"), "Condition", exact)]);
    let recursive = Resource::Listing { bucket: "lake", prefix: "a*", delimiter: "" };
    let allowed = [listing("a*"), listing("ab"), recursive].map(|resource| policy.allows(ListBucket.into(), resource));
    assert_eq!(allowed, [true, false, false]);
    assert!(!policy.allows(GetObject.into(), object("a*")));
}

/// Matches a pattern by backtracking.
fn is_like(pattern: &[u8], text: &[u8]) -> bool {
    match pattern.split_first() {
        None => text.is_empty(),
        Some((b'*', rest)) => (0..=text.len()).any(|skipped| is_like(rest, &text[skipped..])),
        Some((first, rest)) => text.first() == Some(first) && is_like(rest, &text[1..]),
    }
}

/// Evaluates the JSON of statements as AWS describes it. It shares no code with [`SessionPolicy`].
fn evaluate(statements: &[Value], action: S3Action, resource: Resource<'_>) -> bool {
    let path = match resource {
        Resource::Object { bucket, key } => format!("{bucket}/{key}"),
        Resource::Bucket(bucket) | Resource::Listing { bucket, .. } => bucket.to_owned(),
        _ => return false,
    };
    let any_like = |patterns: &Value, text: &str| {
        patterns
            .as_array()
            .unwrap()
            .iter()
            .any(|pattern| is_like(pattern.as_str().unwrap().as_bytes(), text.as_bytes()))
    };
    let applies = |statement: &&Value| {
        let prefixes = &statement["Condition"]["StringLike"]["s3:prefix"];
        any_like(&statement["Action"], &format!("s3:{action:?}"))
            && any_like(&statement["Resource"], &format!("arn:aws:s3:::{path}"))
            && (prefixes.is_null()
                || matches!(resource, Resource::Listing { prefix, .. } if any_like(prefixes, prefix)))
    };
    let has = |effect: &str| statements.iter().filter(applies).any(|statement| statement["Effect"] == effect);
    has("Allow") && !has("Deny")
}

#[test]
fn no_session_policy_widens_a_grant() {
    let mut requests = vec![
        (PutBucketPolicy, Admin, Resource::Bucket("lake")),
        (GetBucketLocation, Read, Resource::Bucket("lake2")),
        (GetObject, Read, Resource::Object { bucket: "lake2", key: "a/k" }),
        (GetObject, Read, Resource::DynamoDb("lake")),
        (GetObject, Read, Resource::Table(b"lake")),
    ];
    for path in ["", "a", "a/", "a/k", "a/b/k", "ab/k", "b/a/k"] {
        requests.extend([(GetObject, Read, object(path)), (PutObject, Write, object(path))]);
        requests.push((ListBucket, Read, listing(path)));
    }
    let mut allowed_count = 0;
    for seed in 0..150 {
        let draw = |step: u8| xxh3_64_with_seed(&[step], seed).to_le_bytes().map(usize::from);
        let node = node_with_key(PARENT);
        for [pattern, level, ..] in (0..3).map(draw) {
            let patterns = ["bucket:*", "bucket:lake", "bucket:lake/a/*", "bucket:lake/a/b/*", "table:*", "dynamodb:*"];
            grant(&node, patterns[pattern % 6], Some([Read, Write, Admin][level % 3]));
        }
        let statements = [3, 4, 5, 6].map(draw).map(|[kind, action, path, prefix, ..]| {
            let actions = ["*", "s3:*", "s3:Get*", "s3:*Object", "s3:ListBucket s3:PutObject", "kms:*"][action % 6];
            let paths = ["*", "lake", "lake*", "lake/a/*", "lake/a*", "lake/*/k", "*/a/*", "lake2 lake/*b*"][path % 8];
            match kind % 4 {
                0 => statement("Deny", actions, paths),
                1 => with_prefixes(allow(actions, paths), &[["a/*", "a", "*/k", ""][prefix % 4]]),
                _ => allow(actions, paths),
            }
        });
        let permanent = verify_parts(&node, PARENT, PARENT_SECRET, &[]).unwrap();
        let session = verify(&node, &issue(&node, Some(document(&statements)))).unwrap();
        for (action, level, resource) in requests.iter().copied() {
            let access = Access { resource, level, actions: action.into() };
            let expected = permanent.authorize(&node, access).is_ok() && evaluate(&statements, action, resource);
            assert_eq!(session.authorize(&node, access).is_ok(), expected, "seed {seed}: {access:?} {statements:?}");
            if level == Read {
                assert_eq!(session.may_read(&node, resource, access.actions), expected, "seed {seed}: {access:?}");
            }
            allowed_count += usize::from(expected);
        }
    }
    assert!(allowed_count > 100, "only {allowed_count} requests were allowed");
}
