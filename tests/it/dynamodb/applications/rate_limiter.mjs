// Two instances of rate-limiter-flexible share a limit, and TTL deletes the counters that have expired.

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { DynamoDB } from "@aws-sdk/client-dynamodb";
import { RateLimiterDynamo, RateLimiterRes } from "rate-limiter-flexible";

const storeClient = new DynamoDB();

// The constructor creates the table and enables TTL, unless that has been done.
function start(points, duration) {
  return new Promise((resolve, reject) => {
    const onReady = (error) => (error ? reject(error) : resolve(limiter));
    const limiter = new RateLimiterDynamo({ storeClient, points, duration }, onReady);
  });
}

const limiters = [await start(25, 3600), await start(25, 3600)];
const results = await Promise.allSettled(Array.from({ length: 60 }, (_, n) => limiters[n % 2].consume("ada")));
assert.equal(results.filter(({ status }) => status === "fulfilled").length, 25);
assert.ok(results.every(({ value, reason }) => (value ?? reason) instanceof RateLimiterRes));
assert.equal((await limiters[0].get("ada")).consumedPoints, 60);

// The time of expiry has a fraction.
await (await start(1, 1)).consume("bob");
const keys = async () => (await storeClient.scan({ TableName: limiters[0].tableName })).Items.map(({ key }) => key.S);
for (const deadline = Date.now() + 120_000; (await keys()).length > 1; await setTimeout(200)) {
  assert.ok(Date.now() < deadline, "the counter has not expired");
}
assert.deepEqual(await keys(), ["rlflx:ada"]);
assert.deepEqual([await limiters[1].delete("ada"), await limiters[1].delete("ada")], [true, false]);
