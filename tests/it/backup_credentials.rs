//! The credentials of a machine's role, from a metadata service on the loopback interface.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, thread};

use serde_json::json;

use crate::support::backup::Site;
use crate::support::command::CliCommand;
use crate::support::s3::S3Client;
use crate::support::s3_proxy::{ProxiedCommand, S3Fault, S3Request};

const TOKEN: &str = "token-of-the-role";

/// Serves the key of `s3` as that of a role until the tests end. Returns the address and the number of requests.
fn start_metadata_service(s3: &S3Client) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the service");
    let address = listener.local_addr().expect("the listener is bound");
    let role = json!({
        "AccessKeyId": s3.key_id, "SecretAccessKey": s3.secret, "Token": TOKEN, "Expiration": "2999-01-01T00:00:00Z",
    });
    let role: &str = role.to_string().leak();
    let requests = Arc::<AtomicUsize>::default();
    let counter = requests.clone();
    thread::spawn(move || {
        for request in listener.incoming().filter_map(|client| client.and_then(S3Request::read).ok()) {
            counter.fetch_add(1, Ordering::SeqCst);
            // The first two requests ask for a session and for the name of the role.
            let body = if request.downloads("/security-credentials/name") { role } else { "name" };
            request.respond(address, Some(S3Fault::Body(body)));
        }
    });
    (address, requests)
}

#[test]
fn role_reaches_another_server_than_amazon_s3_only_on_request() {
    let site = Site::small_with_dynamodb();
    site.run("access grant app admin dynamodb:*");
    let tables = site.dynamodb();
    tables.create_table("Orders");
    let repository = site.host_repository("r");
    let directory = repository.dir.path();
    fs::write(directory.join("secret"), &site.s3.secret).unwrap();
    let (service, requests) = start_metadata_service(&site.s3);
    let export = format!(
        "dynamodb export Orders s3://store/export --endpoint-url http://{} --access-key {} --secret-file secret",
        tables.http.address, site.s3.key_id
    );
    let import = export.replace("export Orders", "import Orders");
    for line in ["backup list --repository s3://store/r --key-file backup.key", &export, &import] {
        let command = CliCommand::new().args(line.split(' ')).current_dir(directory).env("AWS_ALLOW_HTTP", "true");
        // With both names, no version of the command asks the real address.
        let command = ["AWS_METADATA_ENDPOINT", "AWS_EC2_METADATA_SERVICE_ENDPOINT"]
            .into_iter()
            .fold(command, |command, name| command.env(name, format!("http://{service}")));
        let run = |command: CliCommand| {
            let before = requests.load(Ordering::SeqCst);
            let mut has_token = false;
            let (code, log) = ProxiedCommand::start(command, site.s3.http.address).inject(|request| {
                has_token |= request.head().contains(TOKEN);
                None
            });
            ((code, requests.load(Ordering::SeqCst) > before, has_token), log)
        };
        let requested = command.clone().env("QUORATE_USE_AWS_ROLE", "true");
        for (command, expected, message) in [
            (command, (Some(1), false, false), "only with QUORATE_USE_AWS_ROLE=true"),
            (requested.clone().env("AWS_EC2_METADATA_DISABLED", "true"), (Some(1), false, false), "rules out"),
            // The repository is in a cluster, which knows no such token.
            (requested, (Some(1), true, true), "InvalidToken"),
        ] {
            let (found, log) = run(command);
            assert!(found == expected && log.contains(message), "{line}: {found:?} {log}");
        }
    }
}

#[test]
fn session_token_does_not_follow_a_redirect() {
    let site = Site::small();
    let repository = site.host_repository("r");
    let (other_host, requests) = start_metadata_service(&site.s3);
    let list = repository.command("list").env("AWS_SESSION_TOKEN", TOKEN);
    let (code, log) = repository.proxied(list).inject(|_| Some(S3Fault::Redirect(other_host)));
    assert_eq!((code, requests.load(Ordering::SeqCst)), (Some(1), 0), "{log}");
    assert!(log.contains("redirects are not followed"), "{log}");
}
