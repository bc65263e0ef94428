// dynamodb-admin manages a table. It signs with its default key, secret and session token.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "dynamodb-admin";

const server = createServer().listen(0, "127.0.0.1").unref();
await once(server, "listening");

async function send(method, path, body) {
  const request = { method, body: JSON.stringify(body), headers: { "content-type": "application/json" } };
  const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, request);
  const text = await response.text();
  assert.ok(response.ok, `${method} ${path}: ${text}`);
  return text;
}
const titles = async () => JSON.parse(await send("GET", "/tables/Books/items")).Items.map(({ title }) => title).sort();

const table = { TableName: "Books", HashAttributeName: "title", HashAttributeType: "S" };
await send("POST", "/create-table", { TableDefinition: { ...table, ReadCapacityUnits: 3, WriteCapacityUnits: 3 } });
for (const title of ["Emma", "Ulysses"]) await send("PUT", "/tables/Books/add-item", { title });
for (const page of ["/", "/tables/Books", "/tables/Books/meta", "/tables/Books/ttl", "/tables/Books/items/Emma"]) {
  assert.match(await send("GET", page), /Books/);
}
assert.deepEqual(await titles(), ["Emma", "Ulysses"]);
await send("DELETE", "/tables/Books/items/Emma");
assert.deepEqual(await titles(), ["Ulysses"]);
await send("DELETE", "/tables/Books");
assert.deepEqual(JSON.parse(await send("GET", "/api/tables")), []);
