//! Runs the README and pages of the manual as typed, with `pages.py`. Python examples are in `python.rs`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use crate::dev_command::DevProcess;
use crate::support::{CommandOutput, PROGRAM, shell, shell_with_timeout};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn read(page: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(page)).expect("failed to read the page")
}

/// Runs `page` in a directory that stands for a checkout after `make run`.
///
/// The AWS CLI is that of `.ci/deps`, and pip takes its packages from the wheels that `.ci/deps` has downloaded.
fn run(page: &str, directory: &Path) {
    prepare(directory);
    let output = type_commands(page, directory).expect_code(0);
    assert_eq!(output.text(), format!("{} commands match\n", page.matches("\n$ ").count()));
}

fn prepare(directory: &Path) {
    fs::create_dir(directory.join("target")).expect("failed to create the directory");
    for (original, link) in [(PROGRAM, "target/quorate"), (&format!("{ROOT}/src"), "src")] {
        symlink(original, directory.join(link)).expect("failed to create the link");
    }
    fs::copy(Path::new(ROOT).join("LICENSE"), directory.join("LICENSE")).expect("failed to copy the file");
}

fn type_commands(page: &str, directory: &Path) -> CommandOutput {
    fs::write(directory.join("page.txt"), page).expect("failed to write the page");
    let line = format!(
        "unset AWS_CA_BUNDLE; prefix() {{ $1 -c 'import sys; print(sys.prefix)'; }}; \
         PATH=\"$PWD/target:$PATH:$(prefix python-aws)/bin\" \
         PIP_NO_INDEX=1 PIP_FIND_LINKS=\"$(prefix python-client)/wheels\" \
         python3 -B '{ROOT}/tests/it/pages.py' page.txt"
    );
    shell_with_timeout(&line, directory, Duration::from_secs(400))
}

/// Only the ports differ from the page.
#[test]
#[ignore = "system"]
fn readme_works_as_typed_on_a_dev_cluster() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    let readme = read("README.md");
    let (_, examples) = readme.split_once("\n```console\n").expect("the README has no example");
    let (examples, _) = examples.split_once("```sh\n").expect("the Python example does not follow");
    let mut page = format!("```console\n{examples}");
    for offset in [80, 81] {
        page = page.replace(&format!(".1:{}", 7400 + offset), &format!(".1:{}", dev.ports.first() + offset));
    }
    run(&page, dev.dir.path());
}

#[test]
#[ignore = "system"]
fn undo_page_works_as_typed_on_a_dev_cluster() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    run(&read("src/docs/guide/undo.md"), dev.dir.path());
}

/// The data of the old cluster: a table with a TTL and a stream, a weakened setting, and an unfinished upload.
const OLD_DATA: &str = r#"
quorate-0.4.0 --profile old.toml cluster set purge_after=30m --allow-repeated-writes
python3 - <<'END'
import boto3
db, s3 = boto3.client("dynamodb"), boto3.client("s3")
db.create_table(
    TableName="Orders", BillingMode="PAY_PER_REQUEST", KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
    AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
    StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"})
db.update_time_to_live(TableName="Orders", TimeToLiveSpecification={"Enabled": True, "AttributeName": "end"})
for number in range(40):
    db.put_item(TableName="Orders", Item={"id": {"S": str(number)}, "data": {"B": b"\xff"}})
s3.create_bucket(Bucket="videos")
upload = s3.create_multipart_upload(Bucket="videos", Key="talk")["UploadId"]
s3.upload_part(Bucket="videos", Key="talk", UploadId=upload, PartNumber=1, Body=b"part")
END
"#;
const FINISH_UPLOAD: &str = r#"
python3 - <<'END'
import boto3
s3 = boto3.client("s3")
upload = {"Bucket": "videos", "Key": "talk"}
upload["UploadId"] = s3.list_multipart_uploads(Bucket="videos")["Uploads"][0]["UploadId"]
parts = [{"PartNumber": 1, "ETag": s3.list_parts(**upload)["Parts"][0]["ETag"]}]
s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
END
"#;

/// The old cluster runs the binary in `OLD_QUORATE`. Without that variable, this build plays its part.
#[test]
#[ignore = "system"]
fn moving_from_0_4_0_works_as_typed() {
    let old_program = std::env::var("OLD_QUORATE").unwrap_or_else(|_| PROGRAM.to_owned());
    let [mut old, mut new] = [(); 2].map(|()| DevProcess::new(&["--nodes", "1"]));
    old.process.set_program(&old_program);
    old.start();
    new.start();
    let directory = old.dir.path();
    prepare(directory);
    symlink(old_program, directory.join("target/quorate-0.4.0")).expect("failed to create the link");
    let manual = read("src/docs/operate/versions.md");
    let (_, section) = manual.split_once("\n## Moving from 0.4.0").expect("the section is missing");
    let (section, _) = section.split_once("\n## ").expect("no section follows");
    let new_profile = format!("{}/.quorate/admin.toml", new.dir.path().display());
    let setup = format!(
        "unset $(env | grep -o '^AWS_[A-Z0-9_]*'); . .quorate/aws.env; python3() {{ python-aws \"$@\"; }}; \
         export AWS_ENDPOINT_URL_S3=http://{} AWS_ENDPOINT_URL_DYNAMODB{{,_STREAMS}}=http://{}",
        old.address(0),
        old.address(1)
    );
    let run = |before: &str, page: &str| {
        let page = format!("```sh\n{setup}{before}\n```\n{}", page.replace("\n   ", "\n"));
        type_commands(&page.replace("old.toml", ".quorate/admin.toml").replace("new.toml", &new_profile), directory)
    };
    run(OLD_DATA, section).expect_code(1).expect_stderr(&["unfinished: videos/talk"]);
    run(FINISH_UPLOAD, section).expect_code(0);

    let saved = |file: &str| fs::read_to_string(directory.join(file)).expect("the page did not write the file");
    assert_eq!(saved("streams.jsonl").lines().filter(|line| line.contains(r#"{"B": "/w=="}"#)).count(), 40);
    assert!(saved("audit.jsonl").contains("purge_after"));
    let check = format!(
        "unset $(env | grep -o '^AWS_[A-Z0-9_]*'); . .quorate/aws.env; aws() {{ python-aws -m awscli \"$@\"; }}; \
         aws s3 cp s3://videos/talk - && aws dynamodb describe-time-to-live --table-name Orders && \
         aws dynamodb describe-table --table-name Orders && {PROGRAM} --profile {new_profile} cluster settings"
    );
    shell(&check, new.dir.path()).expect_code(0).expect_stdout(&["part", "\"end\"", "NEW_IMAGE", "30m"]);
}

/// Runs a page that starts its own nodes. Only the loopback addresses differ from it; `number` keeps them apart.
fn run_with_own_nodes(page: &str, number: u8) {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let network = format!("127.{number}.{}.", std::process::id() % 256);
    run(&read(page).replace("127.0.1.", &network), dir.path());
}

#[test]
#[ignore = "system"]
fn tutorial_works_as_typed() {
    run_with_own_nodes("src/docs/guide/tutorial.md", 65);
}

#[test]
#[ignore = "system"]
fn own_ca_page_works_as_typed() {
    run_with_own_nodes("src/docs/operate/own-ca.md", 165);
}

#[test]
#[ignore = "system"]
fn dynamo_page_works_as_typed() {
    run_with_own_nodes("src/docs/internals/dynamo.md", 166);
}
