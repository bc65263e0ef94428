//! The scenario of transfers between accounts, whose total `checkers::snapshots` tests in every snapshot.
//!
//! The balance of an account is its attribute `n`, and zero if it is absent. The total is therefore zero.

use bytes::Bytes;
use futures_util::FutureExt as _;
use quorate_dynamodb::envelope::Envelope;
use quorate_dynamodb::{ErrorKind, Operation};
use serde_json::{Value, json};

use super::client::{Client, Reply, create_table, number, parse_number};
use super::{Scenario, Task};
use crate::cluster::SimCluster;

const TABLES: [&str; 2] = ["checking", "savings"];
/// The number of accounts in each table.
const ACCOUNTS: u64 = 6;

/// The scenario.
pub(super) struct Transfers;

impl Scenario for Transfers {
    fn client(&self, _: u16, client: Client) -> Task {
        transfer_forever(client).boxed_local()
    }

    fn audit(&self, _: Client) -> Task {
        async {}.boxed_local()
    }

    fn check(&self, _: &mut SimCluster) {}
}

async fn transfer_forever(mut client: Client) {
    for table in TABLES {
        client.ensure_table(&create_table(table)).await;
    }
    loop {
        let amount = client.rng.between(1, 999);
        let sign = client.rng.index(2);
        let deltas = [amount.to_string(), format!("-{amount}")];
        let actions = [0, 1].map(|at| add(TABLES[at], client.rng.below(ACCOUNTS), &deltas[at ^ sign]));
        let request = json!({"TransactItems": actions});
        let reply = client.send(Operation::TransactWriteItems, &request, &[ErrorKind::TransactionCanceled]).await;
        client.stats().transactions += u64::from(matches!(reply, Reply::Success(_)));
        client.pause().await;
    }
}

fn add(table: &str, account: u64, delta: &str) -> Value {
    json!({"Update": {
        "TableName": table,
        "Key": {"p": {"S": account.to_string()}, "s": number(0)},
        "UpdateExpression": "ADD n :delta",
        "ExpressionAttributeValues": {":delta": {"N": delta}},
    }})
}

/// Returns the balance in the saved value of an account, unless that is empty.
pub(crate) fn balance(saved: &Bytes) -> Option<i64> {
    (!saved.is_empty()).then(|| {
        let envelope = Envelope::decode(saved).expect("a backup saves valid envelopes");
        parse_number(&json!(envelope.content.image.as_deref())["n"])
    })
}
