//! Examples for `--help` and the man pages.
//!
//! The examples are separate from the argument definitions so that tests can check that every subcommand has one and
//! that every example parses.

use std::fmt::Write as _;

use clap::Command;

/// An example command line and its description.
type Example = (&'static str, &'static str);

/// The examples of each subcommand, keyed by the words that follow `quorate`.
pub(super) const EXAMPLES: &[(&str, &[Example])] = &[
    (
        "dev",
        &[
            ("quorate dev", "Run three local nodes, with data and certificates in .quorate"),
            ("quorate dev --ephemeral --log warn", "Run a temporary cluster and log warnings"),
            ("quorate dev --access-key test:test --bucket uploads:public", "Serve a test suite with a fixed key"),
            ("quorate dev --listen 0.0.0.0", "Accept connections from outside a container"),
        ],
    ),
    ("dev add", &[("quorate dev add", "Add a node to the cluster that is running in another terminal")]),
    ("dev remove", &[("quorate dev remove n4", "Move the data of n4 to the other nodes, then stop it")]),
    (
        "server",
        &[
            ("quorate server --config /etc/quorate/quorate.toml", "Run a node as the systemd unit does"),
            ("quorate server", "Run a node that is configured by QUORATE_* variables alone"),
            (
                "quorate server --config n1.toml --accept-loss",
                "Start once without waiting for other replicas; under systemd, use a drop-in (see the runbook)",
            ),
        ],
    ),
    (
        "probe",
        &[
            ("quorate probe", "Check that the node on this host or in this container is ready"),
            ("quorate probe n1:7480 --live", "Check that the process on another host responds"),
        ],
    ),
    (
        "sim",
        &[
            ("quorate sim --seed 17", "Run one seed and print its options and result"),
            ("quorate sim --seeds 0..1000", "Run 1000 seeds and stop at the first violation"),
            ("quorate sim --soak --minutes 30", "Run new seeds for 30 minutes"),
        ],
    ),
    (
        "put",
        &[
            ("quorate put greeting 'hello, world'", "Write a value, replacing the current one"),
            (
                "quorate put cart @cart.json --table carts --context AQF5",
                "Replace only the versions that an earlier get returned",
            ),
            ("quorate put 5f1c alice --table sessions --ttl 1h", "Write a value that expires in an hour"),
            ("quorate put alice 17 --table names.cas --if-absent", "Claim a name; exit code 6 if it is taken"),
            ("quorate put alice 18 --table names.cas --if-revision 117860", "Write only if the item is unchanged"),
            ("quorate put cart milk --sibling", "Add a sibling and keep the existing values"),
            (
                "quorate put log - --sort 2026-11-25 -w 3",
                "Read the value from standard input and wait for three replicas",
            ),
        ],
    ),
    (
        "get",
        &[
            ("quorate get greeting", "Print the value"),
            ("quorate get cart --table carts --print-context", "Also print the context for a later put"),
            ("quorate get cart --table carts --json", "Print all versions with their dots, timestamps and context"),
            ("quorate get cart --table carts --strict -r 3", "Read from all three owners"),
        ],
    ),
    (
        "touch",
        &[
            ("quorate touch 5f1c --table sessions --ttl 1h", "Let a session expire an hour from now"),
            ("quorate touch 5f1c --table sessions --ttl never", "Make it permanent"),
        ],
    ),
    (
        "add",
        &[
            ("quorate add visits 1 --table counters.cas", "Increment a counter and print the sum"),
            ("quorate add seats -2 --min 0 --table stock.cas", "Take two seats; exit code 6 if fewer are left"),
            ("quorate add alice 1 --max 100 --ttl 1m --table limits.cas", "Allow 100 requests per minute"),
        ],
    ),
    (
        "resolve",
        &[(
            "quorate resolve seats 01a2b9d3c5e80000f3a1c07be2d49a65 --table stock.cas",
            "Find out whether a write that exited with code 5 was applied",
        )],
    ),
    (
        "range",
        &[
            ("quorate range app --table log", "Print the first 100 items of the key"),
            (
                "quorate range app --table log --prefix 2026-11 --reverse --limit 10",
                "Print the last ten items of a month",
            ),
            (
                "quorate range app --table log --from a --until b --json",
                "Print a range in the format of `quorate import`",
            ),
        ],
    ),
    (
        "keys",
        &[
            ("quorate keys --table log", "List the keys in hash order"),
            ("quorate keys --table log --limit 100 --after AmxvZwBhcHA", "List the next 100 keys after a cursor"),
            ("quorate keys --table packages --prefix lib", "List the keys that start with lib"),
            ("quorate keys --table pages~16 --from org.a --until org.m", "List a range of keys of an ordered table"),
        ],
    ),
    (
        "scan",
        &[
            ("quorate scan --table carts", "Print the first 1,000 items with their values"),
            ("quorate scan --table pages~16 --prefix org.gnu. --json", "Print the items with a key prefix as JSON"),
            ("quorate scan --table pages~16 --from org.a --until org.m", "Print a range of an ordered table"),
        ],
    ),
    (
        "watch",
        &[
            ("quorate watch --table carts --prefix eu/", "Print the changes of some keys from now on"),
            (
                "quorate watch --table carts --snapshot --cursor-file carts.cursor",
                "Print all items and then their changes; after a restart, continue where it stopped",
            ),
            ("quorate watch --table carts --snapshot --exit-after snapshot", "Print all items and a cursor, and exit"),
            ("quorate watch --table jobs.cas --exit-after 1", "Wait for a change"),
        ],
    ),
    ("set add", &[("quorate set add ann bob --table friends", "Add bob to the set ann")]),
    ("set remove", &[("quorate set remove ann bob --table friends", "Remove bob from the set ann")]),
    (
        "set list",
        &[
            ("quorate set list ann --table friends", "List the values in sorted order"),
            (
                "quorate set list ann --table friends --limit 10 --after AXZib2I",
                "List the next ten values after a cursor",
            ),
        ],
    ),
    ("record get", &[("quorate record get ann --table carts", "Print the attributes, with concurrent updates merged")]),
    ("record put", &[("quorate record put ann bread:=1 --table carts", "Replace the record with a single attribute")]),
    ("record set", &[("quorate record set ann bread:=2 'milk=1 l' --table carts", "Set a number and a string")]),
    ("record unset", &[("quorate record unset ann milk --table carts", "Remove one attribute")]),
    (
        "row put",
        &[
            ("quorate row put curl about:version=8.14.1 depends:libc6='>= 2.34' --table packages", "Write two cells"),
            (
                "quorate row put roof heat:celsius=21.5 --versions 24 --ttl 7d --table sensors",
                "Write a cell that expires in a week, and keep up to 24 versions",
            ),
        ],
    ),
    (
        "row get",
        &[
            ("quorate row get curl --table packages", "Print the newest version of each column"),
            (
                "quorate row get curl depends:lib --prefix --table packages",
                "Print the columns of one family that start with lib",
            ),
            (
                "quorate row get roof heat:celsius --versions 3 --table sensors",
                "Print the three newest versions of one column",
            ),
        ],
    ),
    (
        "row scan",
        &[
            (
                "quorate row scan lib about:version --table packages",
                "Print one column of every row whose key starts with lib",
            ),
            (
                "quorate row scan '' anchor --from org.a --until org.m --table pages~16",
                "Print one family of a range of rows of an ordered table",
            ),
        ],
    ),
    (
        "row delete",
        &[
            ("quorate row delete curl depends --table packages", "Delete a column family"),
            ("quorate row delete curl --all --table packages", "Delete the entire row"),
        ],
    ),
    (
        "access grant",
        &[
            (
                "quorate access grant shop write table:carts bucket:photos --admin alice",
                "Let shop use one table and one bucket",
            ),
            ("quorate access grant reports read 'table:*' --admin alice", "Let reports read every table"),
            ("quorate access grant shop admin 'dynamodb:Shop*' --admin alice", "Let shop manage its DynamoDB tables"),
        ],
    ),
    ("access revoke", &[("quorate access revoke shop table:carts --admin alice", "Revoke one grant")]),
    ("access list", &[("quorate access list shop --admin alice", "List the grants that apply to shop")]),
    (
        "access key add",
        &[
            ("quorate access key add backup --admin alice", "Create a key for an S3 client such as restic"),
            ("quorate access key add web --access-key web-1 --secret-file web.secret", "Add a key of your choice"),
        ],
    ),
    (
        "access cert revoke",
        &[
            ("quorate access cert revoke client/shop --admin alice", "Revoke all certificates of shop"),
            ("quorate access cert revoke admin/bob --keep certs/bob.crt --admin alice", "Revoke all but a renewed one"),
        ],
    ),
    ("access cert list", &[("quorate access cert list --admin alice", "List the revocations")]),
    ("access key list", &[("quorate access key list --admin alice", "List the access keys")]),
    ("access key revoke", &[("quorate access key revoke Q3F09A1C47E5B2D86A10 --admin alice", "Revoke a key")]),
    (
        "access token add",
        &[("quorate access token add shop --expires 90d --admin alice", "Create a token for the HTTP API")],
    ),
    ("access token list", &[("quorate access token list shop --admin alice", "List the tokens of shop")]),
    ("access token revoke", &[("quorate access token revoke T7C1E04B9A35D62F8 --admin alice", "Revoke a token")]),
    (
        "delete",
        &[
            ("quorate delete greeting", "Delete the current value"),
            (
                "quorate delete cart --table carts --context AQF5",
                "Delete only the versions that an earlier get returned",
            ),
            ("quorate delete alice --table names.cas --if-revision 117860", "Delete only if the item is unchanged"),
            ("quorate delete ann --table friends --all", "Delete an entire set, row or log"),
        ],
    ),
    (
        "audit",
        &[
            ("quorate audit --since 7d --admin alice", "Print the administrative actions of the last week"),
            ("quorate audit --principal shop --json", "Print the actions and refused attempts of one principal"),
        ],
    ),
    (
        "quota set",
        &[
            ("quorate quota set table:carts 10GiB --admin alice", "Limit the size of a table"),
            ("quorate quota set bucket:photos 500GiB --admin alice", "Limit the size of a bucket"),
            ("quorate quota set principal:shop 500 --admin alice", "Limit shop to 500 requests per second"),
        ],
    ),
    ("quota remove", &[("quorate quota remove table:carts --admin alice", "Let the table grow without a limit")]),
    ("quota list", &[("quorate quota list --admin alice", "Show each quota and its usage")]),
    (
        "dynamodb import",
        &[
            ("quorate dynamodb import Orders exports --endpoint-url http://127.0.0.1:7491", "Import from a directory"),
            (
                "quorate dynamodb import Orders s3://exports/orders --endpoint-url https://n1:7491,https://n2:7491",
                "Import from a bucket, through a second node if the first one fails",
            ),
        ],
    ),
    (
        "dynamodb export",
        &[("quorate dynamodb export Orders exports --endpoint-url http://127.0.0.1:7491", "Export to a directory")],
    ),
    (
        "dynamodb trim-stream",
        &[("quorate dynamodb trim-stream Orders --admin alice", "Drop the records of a table's streams")],
    ),
    (
        "dynamodb verify",
        &[("quorate dynamodb verify Orders --admin alice", "Compare a DynamoDB table with its indexes")],
    ),
    (
        "compact",
        &[
            ("quorate compact --admin alice", "Free the space of deleted data on all nodes"),
            ("quorate compact n2 --admin alice --json", "Compact one node, and print the reclaimed bytes as JSON"),
        ],
    ),
    (
        "status",
        &[
            ("quorate status", "Show the state, stored data, hints and repair age of every node"),
            ("quorate status --check", "Also exit with 1 on a critical finding, as a script or a monitor needs"),
            ("quorate status --json", "Print all details as JSON"),
        ],
    ),
    (
        "trace",
        &[
            ("quorate trace", "List recent slow and failed requests, with their causes"),
            ("quorate trace 5F0C2A9B7D3E4411", "Show where one request spent its time"),
        ],
    ),
    (
        "top",
        &[
            ("quorate top --keys", "Find the busiest keys and partitions"),
            ("quorate top", "Refresh every second; press q to quit"),
            ("quorate top --once", "Measure one interval and print it as plain text"),
            ("quorate top --once --interval 10s --json", "Print the rates over ten seconds as JSON"),
        ],
    ),
    (
        "key inspect",
        &[
            ("quorate key inspect cart --table carts", "Show the item's partition and the copy on each replica"),
            ("quorate key inspect cart --table carts --node n2 --json", "Print one node's copy as JSON"),
        ],
    ),
    (
        "bench run",
        &[
            ("quorate bench run", "Measure 50% reads and 50% writes of 1 KiB, with 64 requests in flight"),
            (
                "quorate bench run --local --durability sync --html run.html",
                "Measure a temporary three-node cluster and write an HTML report",
            ),
            (
                "quorate bench run --workload b --keys 1000000 --rate 5000 --poisson --duration 60s",
                "Measure the latency of YCSB workload B at 5000 requests per second",
            ),
            (
                "quorate bench run --mix get=60,put=30,delete=10 --distribution zipfian --verify",
                "Verify every read against the acknowledged writes",
            ),
            (
                "quorate bench run --mix put --processes 2 --in-flight 256 --out put.json",
                "Generate load from two processes and save a JSON report",
            ),
        ],
    ),
    (
        "bench search",
        &[
            (
                "quorate bench search --local --p99 5ms",
                "Find the highest rate at which a local cluster keeps p99 within 5 ms",
            ),
            (
                "quorate bench search --p99 20ms --workload b --value-size 100-2000 --out search.json",
                "Search with YCSB workload B on the profile's cluster and save every step",
            ),
        ],
    ),
    (
        "bench timeline",
        &[
            (
                "quorate bench timeline --kill n2@20s --restart n2@40s --html timeline.html",
                "Measure the effect of a node crash and restart on clients",
            ),
            (
                "quorate bench timeline --stop n1@5s --cont n1@15s --duration 30s --rate 500",
                "Suspend a node for ten seconds while its connections stay open",
            ),
        ],
    ),
    (
        "bench compare",
        &[
            ("quorate bench compare before.json after.json", "Check whether two reports differ by more than noise"),
            ("quorate bench compare ./quorate-old ./quorate", "Measure two builds alternately (about five minutes)"),
        ],
    ),
    (
        "cluster create",
        &[
            (
                "quorate cluster create n1=10.0.0.1:7400 n2=10.0.0.2:7400 n3=10.0.0.3:7400 --admin alice",
                "Create a three-node cluster using certs/alice.crt and its key",
            ),
            ("quorate cluster create n1=10.0.0.1:7400 --wait 5m", "Wait for the node to start, as a script would"),
            (
                "quorate cluster create n1=10.0.0.1:7400 n2=10.0.1.1:7400 n3=10.0.2.1:7400 --admin alice \
                 --zone n1=a --zone n2=b --zone n3=c --table sessions=lww",
                "Spread the replicas over three zones and define a last-writer-wins table",
            ),
        ],
    ),
    (
        "cluster change",
        &[
            ("quorate cluster change --add n4=10.0.0.4:7400", "Print the plan for adding a node, without applying it"),
            (
                "quorate cluster change --add n4=10.0.0.4:7400 --commit 2-9f3c01aa00000000",
                "Apply the plan with the ID that the previous command printed",
            ),
            ("quorate cluster change --remove n2", "Plan to drain and stop a node"),
            ("quorate cluster change --replicas 5", "Plan to keep five copies of each item"),
            (
                "quorate cluster change --remove n2 --dead --add n5=10.0.0.5:7400",
                "Plan to replace a node that is permanently lost",
            ),
            (
                "quorate cluster change --remove n1 --remove n2 --dead --accept-loss",
                "Plan to remove most owners of some partitions, giving up the writes that only they stored",
            ),
            (
                "quorate cluster change --address n2=10.0.0.9:7400",
                "Plan to set the address of a node that has moved and reaches no member or seed",
            ),
        ],
    ),
    (
        "cluster progress",
        &[
            (
                "quorate cluster progress",
                "Show completed, running and blocked moves; exit code 1 until all are complete",
            ),
            ("quorate cluster progress --watch", "Follow the rebalance until it is complete"),
        ],
    ),
    ("cluster pause", &[("quorate cluster pause", "Finish the running moves, start no new ones, and do not heal")]),
    ("cluster settings", &[("quorate cluster settings", "Show each setting, and whether the members agree")]),
    (
        "cluster set",
        &[
            ("quorate cluster set value_bytes_max=4MiB", "Accept larger values on all nodes"),
            ("quorate cluster set write_quorum=default", "Return to a majority of the replicas"),
            ("quorate cluster set heal_after=1h", "Rebuild the copies of a node once it has been down for an hour"),
        ],
    ),
    ("cluster resume", &[("quorate cluster resume", "Continue a paused rebalance")]),
    ("cluster undo", &[("quorate cluster undo", "Return to the owners from before the last change")]),
    (
        "cluster enable-formats",
        &[("quorate cluster enable-formats", "Finish an upgrade; nodes can no longer be rolled back")],
    ),
    ("cluster can-stop", &[("quorate cluster can-stop n1 n2", "Check that both nodes can be down at the same time")]),
    ("cluster losses", &[("quorate cluster losses", "List the lost items and objects")]),
    ("cluster accept-loss", &[("quorate cluster accept-loss", "Give up lost items, and end a majority loss")]),
    (
        "cluster rotate-tokens",
        &[(
            "quorate cluster rotate-tokens 10.0.0.1:7400 --admin alice",
            "Rotate the key on all members; run twice if a key has leaked",
        )],
    ),
    (
        "table create",
        &[
            (
                "quorate table create sessions --conflicts lww --ttl 12h",
                "Create a last-writer-wins table whose values expire after 12 hours",
            ),
            ("quorate table create metrics --versions 5", "Keep five versions of each cell by default"),
            ("quorate table create pages~16", "Create a table with 16 stripes, whose keys can be scanned in order"),
        ],
    ),
    (
        "table set",
        &[
            (
                "quorate table set carts --conflicts lww",
                "Switch to last writer wins, with a prompt if siblings would be discarded",
            ),
            ("quorate table set sessions --quorum strict", "Make the requests of all clients strict"),
            ("quorate table set sessions --ttl 30d", "Set the default TTL for future writes"),
        ],
    ),
    (
        "table list",
        &[
            ("quorate table list", "List the tables with their sizes and settings"),
            ("quorate table list --json", "Print JSON, including the author and time of the last change"),
        ],
    ),
    (
        "table drop",
        &[
            ("quorate table drop carts", "Show the item count and prompt for confirmation"),
            ("quorate table drop carts --yes", "Drop the table without a prompt"),
        ],
    ),
    (
        "lock",
        &[
            ("quorate lock schema -- ./migrate.sh", "Wait for the lock, and run the script while holding it"),
            ("quorate lock schema --shared --wait 1m -- ./report.sh", "Share the lock, and wait at most a minute"),
            ("quorate lock backup --nonblock -- ./backup.sh", "Skip the job if another machine is running it"),
        ],
    ),
    (
        "import",
        &[
            ("quorate import items.jsonl", "Import a file, or resume an interrupted import"),
            ("quorate import items.jsonl --table carts --existing replace", "Overwrite existing items"),
            ("quorate import - --profile admin.toml", "Restore an export and its table settings from standard input"),
        ],
    ),
    (
        "export",
        &[
            ("quorate export --output items.jsonl", "Export all tables"),
            ("quorate export --table carts | gzip > carts.jsonl.gz", "Export and compress one table"),
        ],
    ),
    (
        "backup init",
        &[
            ("quorate backup init s3://acme/quorate --key-file backup.key", "Create a repository and its key"),
            ("quorate backup init /mnt/backup --no-encryption", "Create an unencrypted repository in a directory"),
        ],
    ),
    (
        "backup create",
        &[
            ("quorate backup create --repository s3://acme/quorate --key-file backup.key", "Back up the cluster"),
            ("quorate backup create --rate 20MiB", "Use the QUORATE_BACKUP_* variables, and limit the load"),
        ],
    ),
    ("backup list", &[("quorate backup list", "List the backups with their ages and sizes")]),
    (
        "backup verify",
        &[
            ("quorate backup verify", "Check that the files of all backups exist"),
            ("quorate backup verify latest --read-data", "Read every byte of the newest backup"),
        ],
    ),
    (
        "backup prune",
        &[("quorate backup prune --keep-within 24h --keep-daily 7", "Keep a day of all backups, then one a day")],
    ),
    ("backup run", &[("quorate backup run --keep-within 24h --keep-daily 7", "Back up if due; run it every minute")]),
    (
        "backup restore",
        &[
            ("quorate backup restore latest", "Restore everything into an empty cluster"),
            ("quorate backup restore latest --table carts --as carts-monday", "Restore a copy of a table"),
            ("quorate backup restore --before 20m --table carts", "Bring back a table as it was 20 minutes ago"),
            ("quorate backup restore latest --bucket photos --key cat.jpg", "Bring back a deleted object"),
            (
                "quorate backup restore latest --table carts --existing replace --delete-others",
                "Roll a table back to the backup",
            ),
        ],
    ),
    ("cert ca", &[("quorate cert ca", "Create the public certs/ca.crt and the secret certs/ca.key")]),
    (
        "cert init",
        &[(
            "quorate cert init n1 n2 n3 --host '{name}.example.org'",
            "Create the missing certificates of the CA, the administrator and three nodes",
        )],
    ),
    (
        "cert node",
        &[
            ("quorate cert node n1", "Create certs/n1.crt and certs/n1.key"),
            (
                "quorate cert node n1 --host kv1.example.org --days 90",
                "Issue a 90-day certificate that is also valid for HTTPS",
            ),
        ],
    ),
    ("cert client", &[("quorate cert client app", "Create certs/app.crt and certs/app.key")]),
    ("cert admin", &[("quorate cert admin alice", "Create certs/alice.crt and certs/alice.key")]),
    (
        "cert renew",
        &[
            ("quorate cert renew n1", "Replace the certificate and key, keeping the identity and hosts"),
            ("quorate cert renew n1 --dir certs-new --from certs/n1.crt", "Reissue a certificate under a new CA"),
        ],
    ),
    (
        "cert show",
        &[
            ("quorate cert show", "Show all certificates in ./certs"),
            (
                "quorate cert show /etc/quorate/node.crt --within 30d",
                "Fail if the certificate expires within 30 days, for example in a cron job",
            ),
        ],
    ),
    ("cert copy", &[("quorate cert copy n1 /mnt/n1/certs", "Give n1 its files, and no other key")]),
    (
        "cert revoke",
        &[("quorate cert revoke certs/app.crt", "Update certs/ca.crl, which must then be copied to every node")],
    ),
    (
        "config init",
        &[(
            "quorate config init n1=10.0.0.1:7400 n2=10.0.0.2:7400 n3=10.0.0.3:7400 --admin alice --client app",
            "Write the files for three servers, an administrator and an application",
        )],
    ),
    (
        "config reference",
        &[("quorate config reference > quorate.toml", "Write a commented configuration with all defaults")],
    ),
    (
        "config check",
        &[
            ("quorate config check /etc/quorate/quorate.toml", "Check the file before a start or reload"),
            (
                "quorate config check /etc/quorate/quorate.toml --tls --show",
                "Also check the certificates and print the effective settings",
            ),
        ],
    ),
    ("man", &[("quorate man /usr/local/share/man/man1", "Install quorate.1 and one page per subcommand")]),
    (
        "completions",
        &[
            (
                "quorate completions bash > ~/.local/share/bash-completion/completions/quorate",
                "Install completions for bash",
            ),
            ("quorate completions fish > ~/.config/fish/completions/quorate.fish", "Install completions for fish"),
        ],
    ),
    ("openapi", &[("quorate openapi > quorate.json", "Save the document for a client generator or an API tester")]),
];

/// Adds the examples to the long help of every subcommand.
pub(super) fn attach(command: Command) -> Command {
    EXAMPLES.iter().fold(command, |command, (path, examples)| {
        let names: Vec<&str> = path.split(' ').collect();
        attach_to(command, &names, &format_examples(examples))
    })
}

fn attach_to(command: Command, names: &[&str], text: &str) -> Command {
    let Some((name, rest)) = names.split_first() else { return command.after_long_help(text.to_owned()) };
    // `mut_subcommand` panics on an unknown name. A stale example should fail a test, not crash the program.
    if command.find_subcommand(name).is_none() {
        return command;
    }
    command.mut_subcommand(name, |inner| attach_to(inner, rest, text))
}

fn format_examples(examples: &[Example]) -> String {
    let mut text = "Examples:".to_owned();
    for (line, description) in examples {
        write!(text, "\n  {line}\n      {description}").expect("writing to a String cannot fail");
    }
    text
}
