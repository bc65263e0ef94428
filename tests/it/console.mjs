// Opens console pages in headless Chromium at 400 and 1,400 pixels.
// Usage: node console.mjs ORIGIN TOKEN NAME=PATH... An empty token skips the login.
// If CONSOLE_SCREENSHOTS names a directory, light and dark screenshots are saved there.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { mkdtempSync, writeFileSync } from "node:fs";

const [origin, token, ...pages] = process.argv.slice(2);
const flags = ["--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars", "--remote-debugging-pipe"];
const browser = spawn("chromium", [...flags, `--user-data-dir=${mkdtempSync("chromium-")}`, "about:blank"], {
  stdio: ["ignore", "ignore", "ignore", "pipe", "pipe"],
});

// The DevTools protocol: JSON messages that end with a zero byte.
const events = new EventEmitter();
let [input, lastId, sessionId] = ["", 0];
browser.stdio[4].setEncoding("utf8").on("data", (chunk) => {
  const messages = (input + chunk).split("\0");
  input = messages.pop();
  for (const message of messages.map((text) => JSON.parse(text))) events.emit(message.method ?? `${message.id}`, message);
});

async function send(method, params) {
  browser.stdio[3].write(JSON.stringify({ id: ++lastId, sessionId, method, params }) + "\0");
  const [{ result, error }] = await once(events, `${lastId}`);
  assert.ifError(error ?? result.exceptionDetails);
  return result;
}
const evaluate = async (expression) => (await send("Runtime.evaluate", { expression, awaitPromise: true })).result.value;
const loading = (action) => Promise.all([once(events, "Page.loadEventFired"), action]);
const open = (path) => loading(send("Page.navigate", { url: origin + path }));

const { targetInfos } = await send("Target.getTargets");
const { targetId } = targetInfos.find(({ type }) => type === "page") ?? (await send("Target.createTarget", { url: "" }));
({ sessionId } = await send("Target.attachToTarget", { targetId, flatten: true }));
for (const domain of ["Log", "Network", "Runtime", "Page"]) await send(`${domain}.enable`);
const [problems, requests] = [[], []];
events.on("Log.entryAdded", ({ params: { entry } }) => entry.level === "error" && problems.push(entry));
events.on("Runtime.exceptionThrown", ({ params }) => problems.push(params));
events.on("Runtime.consoleAPICalled", ({ params }) => problems.push(params));
events.on("Network.requestWillBeSent", ({ params }) => requests.push(params.request.url));

async function check(name, path) {
  await open(path);
  for (const width of [400, 1400]) {
    await send("Emulation.setDeviceMetricsOverride", { width, height: 600, deviceScaleFactor: 1, mobile: false });
    if ((await evaluate("document.documentElement.scrollWidth")) > width) problems.push(`${name} overflows ${width} px`);
    for (const value of process.env.CONSOLE_SCREENSHOTS ? ["light", "dark"] : []) {
      await send("Emulation.setEmulatedMedia", { features: [{ name: "prefers-color-scheme", value }] });
      const { data } = await send("Page.captureScreenshot", { captureBeyondViewport: true });
      writeFileSync(`${process.env.CONSOLE_SCREENSHOTS}/${name}-${width}-${value}.png`, data, "base64");
    }
  }
}

if (token) {
  await check("login", "/console/login");
  await loading(evaluate(`document.forms[0].token.value = "${token}"; document.forms[0].submit()`));
}
for (const page of pages) await check(...page.split(/=(.*)/, 2));

// The charts are on the first screen of a laptop, however many findings there are.
await send("Emulation.setDeviceMetricsOverride", { width: 1280, height: 800, deviceScaleFactor: 1, mobile: false });
await open("/console");
assert.ok((await evaluate("document.querySelector('.charts').getBoundingClientRect().bottom")) <= 800);
await send("Emulation.setDeviceMetricsOverride", { width: 1400, height: 600, deviceScaleFactor: 1, mobile: false });

// A refresh updates the text, and keeps the focus, the scroll position and the selection.
const refresh = () => evaluate("import('/console/refresh.js').then((it) => it.refresh()).then(() => stale.textContent)");
await evaluate("document.querySelector('h1 bdi').append('!'); document.querySelector('.node').focus(); scrollTo(0, 20)");
assert.equal(await refresh(), "");
assert.equal(await evaluate("[document.querySelector('h1').innerText, document.activeElement.text, scrollY].join()"), "Cluster,n1,20");
await evaluate("getSelection().selectAllChildren(document.querySelector('h1'))");
assert.match(await refresh(), /paused while text is selected/);

assert.deepEqual(problems, []);
assert.deepEqual([...new Set(requests.map((url) => new URL(url).origin))], [origin]);

await send("Network.setBlockedURLs", { urls: ["*"] });
assert.match(await refresh(), /^Not updated since .* the node does not respond/);
if (token) {
  await send("Network.setBlockedURLs", { urls: [] });
  await loading(evaluate("document.querySelector('header button').click()"));
  await open("/console/tables");
  assert.equal(await evaluate("document.title"), "Log in - Quorate");
}
await Promise.all([once(browser, "exit"), send("Browser.close")]);
