// Dynamoose creates tables, queries an index, runs transactions, adds an index to a table, and lets an item expire.

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import dynamoose from "dynamoose";

const schema = { id: String, total: Number, state: { type: String, index: { rangeKey: "total" } }, city: String };
const Order = dynamoose.model("Order", schema);
const Account = dynamoose.model("Account", { id: String, balance: Number });
const ids = (items) => Array.from(items, ({ id }) => id);

await Account.create({ id: "ada", balance: 5 });
await Order.batchPut([3, 1, 4, 2].map((total) => ({ id: `o${total}`, total, state: "open", city: `c${total % 2}` })));
assert.deepEqual(ids(await Order.query("state").eq("open").where("total").gt(1).exec()), ["o2", "o3", "o4"]);
assert.deepEqual(ids(await Order.query("state").eq("open").sort("descending").limit(2).exec()), ["o4", "o3"]);

function pay(total) {
  const condition = new dynamoose.Condition("balance").ge(total);
  return dynamoose.transaction([
    Order.transaction.update({ id: `o${total}` }, { state: "paid" }),
    Account.transaction.update({ id: "ada" }, { $ADD: { balance: -total } }, { condition }),
  ]);
}
await pay(4);
await assert.rejects(pay(3), /\[None, ConditionalCheckFailed\]/);
const [account, order] = await dynamoose.transaction([Account.transaction.get("ada"), Order.transaction.get("o3")]);
assert.deepEqual([account.balance, order.state], [1, "open"]);
assert.deepEqual(ids(await Order.query("state").eq("paid").exec()), ["o4"]);

// The next version of the program has another index, and asks Dynamoose to update the table.
const Next = dynamoose.model("Next", { ...schema, city: { type: String, index: true } });
await new dynamoose.Table("Order", [Next], { update: true, initialize: false }).initialize();
assert.deepEqual(ids(await Next.query("city").eq("c1").exec()).sort(), ["o1", "o3"]);

const Session = dynamoose.model("Session", { id: String }, { expires: 1000 });
await Session.create({ id: "s" });
for (const deadline = Date.now() + 120_000; await Session.get("s"); await setTimeout(200)) {
  assert.ok(Date.now() < deadline, "the session has not expired");
}
