// dynamodb-stream replicates a table through writes, a transaction and an expiry, and resumes from a saved position.

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { DynamoDB } from "@aws-sdk/client-dynamodb";
import { DynamoDBStreams } from "@aws-sdk/client-dynamodb-streams";
import { DynamoDBDocument } from "@aws-sdk/lib-dynamodb";
import { unmarshall } from "@aws-sdk/util-dynamodb";
import DynamoDBStream from "dynamodb-stream";

const client = new DynamoDB();
const documents = DynamoDBDocument.from(new DynamoDB());
const TableName = "stock";
const { TableDescription } = await client.createTable({
  TableName,
  KeySchema: [{ AttributeName: "id", KeyType: "HASH" }],
  AttributeDefinitions: [{ AttributeName: "id", AttributeType: "N" }],
  BillingMode: "PAY_PER_REQUEST",
  StreamSpecification: { StreamEnabled: true, StreamViewType: "NEW_AND_OLD_IMAGES" },
});
await client.updateTimeToLive({ TableName, TimeToLiveSpecification: { Enabled: true, AttributeName: "expires" } });

const replica = new Map();
function apply(id, before, after) {
  assert.deepEqual(replica.get(id), before);
  after ? replica.set(id, after) : replica.delete(id);
}
function consumer() {
  return new DynamoDBStream(new DynamoDBStreams(), TableDescription.LatestStreamArn, unmarshall)
    .on("insert record", (after, { id }) => apply(id, undefined, after))
    .on("modify record", (after, before, { id }) => apply(id, before, after))
    .on("remove record", (before, { id }) => apply(id, before, undefined));
}
async function assertReplicated() {
  assert.deepEqual(replica, new Map((await documents.scan({ TableName })).Items.map((item) => [item.id, item])));
}
const add = (id) => ({ TableName, Key: { id }, UpdateExpression: "ADD n :n", ExpressionAttributeValues: { ":n": 1 } });

// A record is readable when its write is answered, so one poll is enough.
const first = consumer();
await first.fetchStreamState();
await Promise.all(Array.from({ length: 90 }, (_, n) => documents.update(add(n % 30))));
await first.fetchStreamState();
await assertReplicated();

await documents.transactWrite({ TransactItems: [{ Update: add(1) }, { Delete: { TableName, Key: { id: 2 } } }] });
const second = consumer();
second.setShardState(first.getShardState());
await second.fetchStreamState();
await assertReplicated();

await documents.put({ TableName, Item: { id: 3, expires: Math.floor(Date.now() / 1000) } });
for (const deadline = Date.now() + 120_000; replica.has(3); await setTimeout(200)) {
  assert.ok(Date.now() < deadline, "the stream shows no expiry");
  await second.fetchStreamState();
}
await assertReplicated();

// The consumer drops the shards of a disabled stream when it has read them to their end.
await client.updateTable({ TableName, StreamSpecification: { StreamEnabled: false } });
for (const deadline = Date.now() + 120_000; Object.keys(second.getShardState()).length; await setTimeout(200)) {
  assert.ok(Date.now() < deadline, "the shards have not ended");
  await second.fetchStreamRecords();
}
