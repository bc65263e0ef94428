// Two devices update one shopping cart concurrently, and the next reader merges their writes.
//
// Needs Node.js 26 or later, and no packages. Start a cluster with `make run`, then:
//
//     node src/api/http/examples/shopping_cart.mjs [NODE_URL...]
//
// Other clusters need a token in QUORATE_TOKEN and, for HTTPS, NODE_EXTRA_CA_CERTS=ca.crt.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const nodes = process.argv.length > 2 ? process.argv.slice(2) : ["http://127.0.0.1:7480"];
const token = process.env.QUORATE_TOKEN;
const ATTEMPTS = 6;

/** Returns the path and query of an item, in a form that neither `fetch` nor a proxy rewrites. */
function itemTarget(table, key) {
  const special = /^\.\.?$/.test(key) ? /\./g : /[/\\%;?#\x00-\x1f\x7f]/g;
  if (key.search(special) < 0) return `/v1/kv/${table}/${encodeURIComponent(key)}`;
  const escape = (character) => "~" + character.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0");
  return `/v1/kv/${table}/${encodeURIComponent(key.replace(/~/g, escape).replace(special, escape))}?escaped=true`;
}

/** Sends a request for an item. If the reply is lost or the error is retryable, tries the next node. */
async function request(method, table, key, headers, body) {
  const path = itemTarget(table, key);
  // With `quorate-target`, the node refuses a request that a proxy has changed in any other way.
  headers = { ...headers, accept: "application/json", "quorate-target": path };
  if (token) headers.authorization = `Bearer ${token}`;

  for (let attempt = 0; ; attempt++) {
    let response, json;
    try {
      const signal = AbortSignal.timeout(10_000);
      response = await fetch(nodes[attempt % nodes.length] + path, { method, headers, body, signal });
      json = await response.json();
    } catch (error) {
      json = { error: { message: String(error.cause ?? error), retryable: true } };
    }
    if (!json.error || json.error.code === "not_found") {
      return { versions: json.versions, context: response.headers.get("quorate-context") };
    }
    // A write that fails here may still take effect.
    if (!json.error.retryable || attempt + 1 === ATTEMPTS) throw new Error(`${method} ${path}: ${json.error.message}`);
    await sleep(json.error.retry_after_ms ?? 50 * 2 ** attempt);
  }
}

/** Returns the values of an item (none if it is absent, several if it has siblings) and their context. */
async function get(table, key) {
  const { versions = [], context } = await request("GET", table, key);
  return { values: versions.map(({ value }) => Buffer.from(value, "base64").toString()).sort(), context };
}

/** Replaces the values that were read with `context`. All attempts share a write ID, so a retry adds no sibling. */
async function put(table, key, value, context) {
  const writeId = randomBytes(16).toString("hex");
  await request("PUT", table, key, { "quorate-context": context, "quorate-write-id": writeId }, value);
}

const customer = "shop/alice";

// Both devices start from the same read, so neither write replaces the other.
const { context } = await get("carts", customer);
await put("carts", customer, "bread,milk", context);
await put("carts", customer, "bread,eggs", context);

const cart = await get("carts", customer);
console.log("after two concurrent writes:", cart.values.join(" | "));

// Writing the union with the context of that read replaces both siblings.
const products = new Set(cart.values.flatMap((value) => value.split(",")));
await put("carts", customer, [...products].join(","), cart.context);
console.log("after the merge:", (await get("carts", customer)).values.join(" | "));
