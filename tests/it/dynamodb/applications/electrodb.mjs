// ElectroDB stores two entities in one table, and updates, queries, pages and deletes them.

import assert from "node:assert/strict";
import { CreateTableCommand, DynamoDBClient, waitUntilTableExists } from "@aws-sdk/client-dynamodb";
import { Entity, Service } from "electrodb";

const client = new DynamoDBClient();
const table = "projects";
await client.send(
  new CreateTableCommand({
    TableName: table,
    KeySchema: [{ AttributeName: "pk", KeyType: "HASH" }, { AttributeName: "sk", KeyType: "RANGE" }],
    AttributeDefinitions: ["pk", "sk"].map((AttributeName) => ({ AttributeName, AttributeType: "S" })),
    BillingMode: "PAY_PER_REQUEST",
  }),
);
await waitUntilTableExists({ client, maxWaitTime: 30 }, { TableName: table });

function entity(name, attributes) {
  const keys = { pk: { field: "pk", composite: ["project"] }, sk: { field: "sk", composite: ["id"] } };
  const schema = {
    model: { service: "tracker", entity: name, version: "1" },
    attributes: { project: { type: "string" }, id: { type: "string" }, ...attributes },
    indexes: { byProject: { collection: "overview", ...keys } },
  };
  return new Entity(schema, { client, table });
}

const member = entity("member", {});
const task = entity("task", {
  points: { type: "number" },
  labels: { type: "set", items: "string" },
  comments: { type: "list", items: { type: "string" } },
  owner: { type: "map", properties: { name: { type: "string" } } },
});
const project = "apollo";
const ids = (result) => result.data.map(({ id }) => id);
const conditionFailed = /conditional request failed/;

const first = { project, id: "t00" };
await task.create({ ...first, points: 1, labels: ["a", "b"], comments: ["one"], owner: { name: "Ada" } }).go();
await assert.rejects(task.create(first).go(), conditionFailed);
await assert.rejects(task.patch({ project, id: "missing" }).set({ points: 1 }).go(), conditionFailed);
const patch = task.patch(first).add({ points: 2 }).append({ comments: ["two"] }).delete({ labels: ["a"] });
const patched = await patch.data(({ owner }, { set }) => set(owner.name, "Grace")).go({ response: "all_new" });
const expected = { ...first, points: 3, labels: ["b"], comments: ["one", "two"], owner: { name: "Grace" } };
assert.deepEqual(patched.data, expected);
assert.deepEqual((await task.get(first).go()).data, expected);

const others = Array.from({ length: 59 }, (_, n) => ({ project, id: `t${`${n + 1}`.padStart(2, "0")}`, points: n }));
assert.deepEqual((await task.put(others).go()).unprocessed, []);
await member.upsert({ project, id: "ada" }).go();
const all = ["t00", ...others.map(({ id }) => id)];
const tasks = () => task.query.byProject({ project });
assert.deepEqual(ids(await tasks().go({ limit: 7, pages: "all" })), all);
assert.deepEqual(ids(await tasks().between({ id: "t10" }, { id: "t12" }).go({ order: "desc" })), ["t12", "t11", "t10"]);
assert.deepEqual(ids(await tasks().where(({ points }, { gt }) => gt(points, 56)).go()), ["t58", "t59"]);
assert.deepEqual(ids(await task.get(others).go({ preserveBatchOrder: true })), all.slice(1));
const overview = await new Service({ task, member }).collections.overview({ project }).go();
assert.deepEqual([overview.data.task.length, overview.data.member], [60, [{ project, id: "ada" }]]);

await task.delete(others).go();
assert.deepEqual(ids(await task.scan.go({ pages: "all" })), ["t00"]);
await task.remove(first).go();
await assert.rejects(task.remove(first).go(), conditionFailed);
