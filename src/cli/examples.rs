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
            ("quorate dev", "three nodes on this machine, data and certificates in .quorate"),
            ("quorate dev --ephemeral --log warn", "the same, leaving nothing behind"),
        ],
    ),
    ("dev add", &[("quorate dev add", "one more node in the cluster that runs in another terminal")]),
    ("dev remove", &[("quorate dev remove n4", "it gives away what it holds, and ends")]),
    (
        "server",
        &[
            ("quorate server --config /etc/quorate/quorate.toml", "as the systemd unit runs it"),
            (
                "quorate server --config n1.toml --accept-loss",
                "once, when no other copy can be waited for; an installed node needs a drop-in (deploy/README.md)",
            ),
        ],
    ),
    (
        "sim",
        &[
            ("quorate sim --seed 17", "one world: all that it draws, and how it ended"),
            ("quorate sim --seeds 0..1000", "a thousand; the first that breaks a promise ends it"),
            ("quorate sim --soak --minutes 30", "fresh seeds for half an hour"),
        ],
    ),
    (
        "put",
        &[
            ("quorate put greeting 'hello, world'", "in place of what is there"),
            ("quorate put cart @cart.json --table carts --context AQF5", "in place of what a get showed, and no more"),
            ("quorate put 5f1c alice --table sessions --ttl 1h", "gone in an hour"),
            ("quorate put visitors ann --beside", "beside what is there, as a sibling"),
            ("quorate put log - --sort 2026-11-25 -w 3", "from standard input, on three nodes"),
        ],
    ),
    (
        "get",
        &[
            ("quorate get greeting", "the value; exit code 3 with siblings, 4 when there is none"),
            ("quorate get cart --table carts --json", "all versions with dots, times and context"),
            ("quorate get cart --table carts --strict -r 3", "from all three owners"),
        ],
    ),
    (
        "range",
        &[
            ("quorate range app --table log", "the first 100 items of the key, by their sort keys"),
            ("quorate range app --table log --prefix 2026-11 --reverse --limit 10", "the last ten of a month"),
            ("quorate range app --table log --from a --until b --json", "lines as `quorate import` takes them"),
        ],
    ),
    (
        "keys",
        &[
            ("quorate keys --table log", "which keys there are, in the order of their hashes"),
            ("quorate keys --table log --limit 100 --after AmxvZwBhcHA", "a hundred more, behind an earlier list"),
            ("quorate keys --table packages --prefix lib", "only those that begin so"),
        ],
    ),
    ("values add", &[("quorate values add ann bob --table friends", "ann has one more friend, or the same as before")]),
    ("values remove", &[("quorate values remove ann bob --table friends", "one less, if he was there")]),
    (
        "values list",
        &[
            ("quorate values list ann --table friends", "all of them, in their order"),
            ("quorate values list ann --table friends --limit 10 --after AXZib2I", "ten more, behind an earlier list"),
        ],
    ),
    (
        "record get",
        &[("quorate record get ann --table carts", "NAME=VALUE lines, merged from all that was written at once")],
    ),
    ("record put", &[("quorate record put ann bread=1 --table carts", "the cart has nothing but one bread")]),
    (
        "record set",
        &[("quorate record set ann bread=2 'milk=1 l' --table carts", "whatever else is in the cart stays in it")],
    ),
    ("record unset", &[("quorate record unset ann milk --table carts", "the rest stays")]),
    (
        "cells put",
        &[
            ("quorate cells put curl about:version=8.14.1 depends:libc6='>= 2.34' --table packages", "two cells"),
            ("quorate cells put roof heat:celsius=21.5 --versions 24 --ttl 7d --table sensors", "beside the last 23"),
        ],
    ),
    (
        "cells get",
        &[
            ("quorate cells get curl --table packages", "the newest version of each column"),
            ("quorate cells get curl depends:lib --prefix --table packages", "columns of one family that begin so"),
            ("quorate cells get roof heat:celsius --versions 3 --table sensors", "the last three of one column"),
        ],
    ),
    (
        "cells scan",
        &[(
            "quorate cells scan lib about:version --table packages",
            "one column of all rows whose keys begin with lib",
        )],
    ),
    (
        "cells delete",
        &[
            ("quorate cells delete curl depends --table packages", "a family"),
            ("quorate cells delete curl --all --table packages", "a row"),
        ],
    ),
    (
        "object put",
        &[
            (
                "quorate object put photos/2026/cat.jpg cat.jpg --content-type image/jpeg",
                "in the place of what is there",
            ),
            ("quorate object put backup/src.tar", "whatever comes on standard input, up to 5 TiB"),
        ],
    ),
    (
        "object get",
        &[
            ("quorate object get photos/2026/cat.jpg cat.jpg", "into a file; again, to go on after an interruption"),
            ("quorate object get backup/src.tar", "to standard output, for another program"),
        ],
    ),
    (
        "object ls",
        &[
            ("quorate object ls", "the buckets"),
            ("quorate object ls photos/2026/", "as a directory would be listed"),
            ("quorate object ls photos --recursive --json", "every object, for a program"),
        ],
    ),
    (
        "object rm",
        &[("quorate object rm photos/2026/cat.jpg", "one object"), ("quorate object rm photos", "an empty bucket")],
    ),
    ("object info", &[("quorate object info photos/2026/cat.jpg", "size, ETag, type and what was noted with it")]),
    (
        "s3 key add",
        &[
            ("quorate s3 key add backup --profile admin.toml", "for restic, rclone, aws and so on"),
            ("quorate s3 key add web --bucket photos --read-only --profile admin.toml", "for who may look, there only"),
        ],
    ),
    ("s3 key list", &[("quorate s3 key list --profile admin.toml", "who may use the S3 doors")]),
    ("s3 key revoke", &[("quorate s3 key revoke backup --profile admin.toml", "from now on it opens nothing")]),
    (
        "delete",
        &[
            ("quorate delete greeting", "what a quorum holds now"),
            ("quorate delete cart --table carts --context AQF5", "only what a get showed"),
            ("quorate delete ann --table friends --all", "a whole set, row or log: the items of all sort keys"),
        ],
    ),
    (
        "status",
        &[
            ("quorate status", "every node: its state, what it stores, what it keeps for others, since when in sync"),
            ("quorate status --json", "the same for scripts, and more"),
        ],
    ),
    (
        "top",
        &[
            ("quorate top", "requests and latencies of every node, each second, until q"),
            ("quorate top --once", "one frame in plain text, after one interval"),
            ("quorate top --once --interval 10s --json", "the rates of ten seconds, for a script"),
        ],
    ),
    (
        "key inspect",
        &[
            ("quorate key inspect cart --table carts", "its partition, its owners, and what each of them holds"),
            ("quorate key inspect cart --table carts --node n2 --json", "one node's copy, for a script"),
        ],
    ),
    (
        "bench run",
        &[
            ("quorate bench run", "half reads, half writes of 1 KiB, 64 in flight: how much, and what it costs"),
            (
                "quorate bench run --local --durability sync --html run.html",
                "on three processes that are started for it and removed; a page with plots",
            ),
            (
                "quorate bench run --workload b --keys 1000000 --rate 5000 --poisson --duration 60s",
                "YCSB's workload B at a rate that users might have: what they would wait",
            ),
            (
                "quorate bench run --mix get=60,put=30,delete=10 --distribution zipfian --verify",
                "every value that is read is checked against what was acknowledged",
            ),
            (
                "quorate bench run --mix put --processes 2 --in-flight 256 --out put.json",
                "more load than one thread makes; the report as JSON too",
            ),
        ],
    ),
    (
        "bench search",
        &[
            ("quorate bench search --local --p99 5ms", "the most that three processes on this machine serve in time"),
            (
                "quorate bench search --p99 20ms --workload b --value-size 100-2000 --out search.json",
                "YCSB's workload B on the cluster of the profile; every step in the report",
            ),
        ],
    ),
    (
        "bench timeline",
        &[
            (
                "quorate bench timeline --kill n2@20s --restart n2@40s --html timeline.html",
                "a minute in which a node dies and comes back, and what users notice of it",
            ),
            (
                "quorate bench timeline --stop n1@5s --cont n1@15s --duration 30s --rate 500",
                "a node that stands still with its connections open",
            ),
        ],
    ),
    (
        "bench suite",
        &[
            ("quorate bench suite", "three minutes: target/bench/report.json and report.html"),
            ("quorate bench suite --repeat 3 --out-dir before", "as one side of a comparison"),
            ("quorate bench suite --server ./quorate-old --out-dir old", "the nodes run another version"),
        ],
    ),
    (
        "bench versus redis",
        &[
            ("quorate bench versus redis", "eight minutes, of which nothing else should run on the machine"),
            ("quorate bench versus redis --durability os --value-size 1024 --rounds 10", "one size, more certain"),
        ],
    ),
    (
        "bench floor",
        &[
            ("quorate bench floor", "what QUIC and RocksDB alone cost on this machine"),
            ("quorate bench floor --value-size 4096 --in-flight 512,32 --time 3s", "for larger values, more exactly"),
        ],
    ),
    (
        "bench compare",
        &[
            (
                "quorate bench compare before/report.json after/report.json",
                "better, worse, or no difference beyond noise",
            ),
            ("quorate bench compare ./quorate-old ./quorate", "two builds, asked in turn for five minutes"),
        ],
    ),
    (
        "bench page",
        &[("quorate bench page put.json --out put.html", "a report that was written with --out, with plots")],
    ),
    (
        "cluster create",
        &[
            (
                "quorate cluster create n1=10.0.0.1:7400 n2=10.0.0.2:7400 n3=10.0.0.3:7400 --admin alice",
                "with certs/alice.crt and its key; the same command again completes what was begun",
            ),
            (
                "quorate cluster create n1=10.0.0.1:7400 n2=10.0.1.1:7400 n3=10.0.2.1:7400 --admin alice \
                 --zone n1=a --zone n2=b --zone n3=c --table sessions=lww",
                "each copy in another zone, and one table that keeps the last write only",
            ),
        ],
    ),
    (
        "cluster change",
        &[
            ("quorate cluster change --add n4=10.0.0.4:7400", "what would move, and where; nothing is changed"),
            (
                "quorate cluster change --add n4=10.0.0.4:7400 --commit 2-9f3c01aa00000000",
                "the same, done: the plan's name is the consent",
            ),
            ("quorate cluster change --remove n2", "it gives away what it holds, and ends by itself"),
            (
                "quorate cluster change --remove n2 --dead --add n5=10.0.0.5:7400",
                "in place of a machine that burned down",
            ),
            (
                "quorate cluster change --remove n1 --remove n2 --dead --accept-loss",
                "most owners of some partitions have burned down: what only they had is given up, and the rest goes on",
            ),
            ("quorate cluster change --address n2=10.0.0.9:7400", "a machine that has moved; no data does"),
        ],
    ),
    (
        "cluster progress",
        &[
            ("quorate cluster progress", "what has moved, what waits, and for whom; exit code 1 until all is done"),
            ("quorate cluster progress --watch", "the same, live, until all is done"),
        ],
    ),
    ("cluster pause", &[("quorate cluster pause", "what is being taken over is finished, and nothing else begins")]),
    ("cluster resume", &[("quorate cluster resume", "after a pause")]),
    ("cluster undo", &[("quorate cluster undo", "back to the owners of before the last change")]),
    (
        "cluster rotate-tokens",
        &[("quorate cluster rotate-tokens 10.0.0.1:7400 --admin alice", "on all members; twice when a key has leaked")],
    ),
    (
        "table create",
        &[
            ("quorate table create sessions --conflicts lww --ttl 12h", "the last write wins, and is over in 12 hours"),
            ("quorate table create metrics --versions 5", "five versions of a cell, where its family names no number"),
        ],
    ),
    (
        "table set",
        &[
            ("quorate table set carts --conflicts lww", "says how many values that would drop, and asks"),
            ("quorate table set sessions --ttl 30d", "for what is written from now on"),
        ],
    ),
    (
        "table list",
        &[
            ("quorate table list", "those that have settings"),
            ("quorate table list --json", "the same for scripts, with who changed them and when"),
        ],
    ),
    (
        "table drop",
        &[
            ("quorate table drop carts", "says how many items it has, and asks"),
            ("quorate table drop carts --yes", "for scripts"),
        ],
    ),
    (
        "import",
        &[
            ("quorate import items.jsonl", "repeat it after a failure: it goes on, and doubles nothing"),
            ("quorate import items.jsonl --table carts --existing replace", "over what is there"),
            ("quorate import - --profile admin.toml", "an export from standard input, with its table settings"),
        ],
    ),
    (
        "export",
        &[
            ("quorate export --output items.jsonl", "everything"),
            ("quorate export --table carts | gzip > carts.jsonl.gz", "one table, compressed"),
        ],
    ),
    ("cert ca", &[("quorate cert ca", "certs/ca.crt for everyone, certs/ca.key for nobody but you")]),
    (
        "cert node",
        &[
            ("quorate cert node n1", "certs/n1.crt and n1.key"),
            ("quorate cert node n1 --host kv1.example.org --days 90", "for HTTP over TLS under that name, for 90 days"),
        ],
    ),
    ("cert client", &[("quorate cert client app", "for a program that reads and writes items")]),
    ("cert admin", &[("quorate cert admin alice", "for a person who changes the cluster")]),
    (
        "cert renew",
        &[
            ("quorate cert renew n1", "the same identity and hosts, a new key, in place of the files that are there"),
            (
                "quorate cert renew n1 --dir certs-new --from certs/n1.crt",
                "under the authority that replaces the old one",
            ),
        ],
    ),
    (
        "cert show",
        &[
            ("quorate cert show", "everything in ./certs: who, by whom, until when"),
            (
                "quorate cert show /etc/quorate/node.crt --within 30d",
                "fails when it ends within a month: for a cron job",
            ),
        ],
    ),
    ("cert revoke", &[("quorate cert revoke certs/app.crt", "puts it on certs/ca.crl, which every node is to have")]),
    (
        "config reference",
        &[("quorate config reference > quorate.toml", "every field with its meaning and its default")],
    ),
    (
        "config check",
        &[
            ("quorate config check /etc/quorate/quorate.toml", "before a start or a reload"),
            (
                "quorate config check /etc/quorate/quorate.toml --tls --show",
                "certificates too, and all that is in effect",
            ),
        ],
    ),
    ("man", &[("quorate man /usr/local/share/man/man1", "quorate.1, quorate-put.1 and so on")]),
    (
        "completions",
        &[
            ("quorate completions bash > ~/.local/share/bash-completion/completions/quorate", "for bash"),
            ("quorate completions fish > ~/.config/fish/completions/quorate.fish", "for fish"),
        ],
    ),
    ("openapi", &[("quorate openapi > quorate.json", "for a generator of clients, or a tester such as schemathesis")]),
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
        write!(text, "\n  {line}\n      {description}").expect("a String takes all that is written to it");
    }
    text
}
