// Uploads from pages in headless Chromium, with the functions that the manual shows.
// Usage: node browser.mjs MANUAL. The endpoint, a host name, and the access key come from the environment.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { GetObjectCommand, PutObjectCommand, S3 } from "@aws-sdk/client-s3";
import { createPresignedPost } from "@aws-sdk/s3-presigned-post";
import { getSignedUrl } from "@aws-sdk/s3-request-presigner";

const UPLOAD_FUNCTIONS = readFileSync(process.argv[2], "utf8").match(/```html\n(.*?)```/s)[1];
// Browsers render SVG only if the content type is right.
const IMAGE = '<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7"/>';
const Bucket = "site";
const [signer, s3] = [new S3(), new S3({ forcePathStyle: true })];

// Runs in the browser, and reports the outcome of each request to the page's server.
async function page({ image, put, form, get }) {
  const file = new Blob([image], { type: "image/svg+xml" });
  const outcome = (request, read = (response) => response.status) => request.then(read, () => "blocked");
  const width = (key) => {
    const element = Object.assign(new Image(), { src: new URL(key, form.url) });
    return outcome(element.decode(), () => element.naturalWidth);
  };
  const outcomes = {
    putETag: await outcome(uploadToUrl(put, file), (response) => response.headers.get("ETag")),
    post: await outcome(uploadWithForm(form, file)),
    oversizedPost: await outcome(uploadWithForm(form, new Blob([image, " "]))),
    forgedPut: await outcome(uploadToUrl(put.replace("public/", "private/"), file)),
    get: await outcome(fetch(get), (response) => response.text()),
    publicImage: await width("public/allowed.svg"),
    privateImage: await width("private/allowed.svg"),
  };
  await fetch("/", { method: "POST", body: JSON.stringify(outcomes) });
}

// Opens the page at the origin NAME.localhost, and returns what it reports.
async function visit(name) {
  const [publicKey, Key] = [`public/${name}.svg`, `private/${name}.svg`];
  const [Fields, Conditions] = [{ "Content-Type": "image/svg+xml" }, [["content-length-range", 1, IMAGE.length]]];
  const input = {
    image: IMAGE,
    put: await getSignedUrl(signer, new PutObjectCommand({ Bucket, Key: publicKey })),
    form: await createPresignedPost(signer, { Bucket, Key, Fields, Conditions }),
    get: await getSignedUrl(signer, new GetObjectCommand({ Bucket, Key: "private/allowed.svg" })),
  };
  const { promise: report, resolve, reject } = Promise.withResolvers();
  server.removeAllListeners("request").on("request", async (request, response) => {
    if (request.method === "POST") resolve(await json(request));
    response.setHeader("Content-Type", "text/html");
    response.end(`${UPLOAD_FUNCTIONS}<script>(${page})(${JSON.stringify(input)})</script>`);
  });
  const flags = ["--headless", "--disable-gpu", "--disable-background-networking", "--disable-component-update"];
  flags.push("--no-first-run", "--enable-logging=stderr", `--user-data-dir=${mkdtempSync("profile")}`);
  if (process.getuid() === 0) flags.push("--no-sandbox");
  const browser = spawn("chromium", [...flags, origin(name)], { stdio: "inherit", timeout: 120_000 });
  browser.on("exit", () => reject(new Error("Chromium exited before the page reported")));
  const outcomes = await report;
  browser.kill();
  await once(browser, "exit");
  return outcomes;
}

const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
const origin = (name) => `http://${name}.localhost:${server.address().port}`;

await s3.createBucket({ Bucket });
const rule = { AllowedMethods: ["GET", "PUT", "POST"], AllowedHeaders: ["*"], ExposeHeaders: ["ETag"] };
const CORSRules = [{ ...rule, AllowedOrigins: [origin("allowed")] }];
await s3.putBucketCors({ Bucket, CORSConfiguration: { CORSRules } });
const Statement = [{ Effect: "Allow", Principal: "*", Action: "s3:GetObject", Resource: "arn:aws:s3:::site/public/*" }];
await s3.putBucketPolicy({ Bucket, Policy: JSON.stringify({ Version: "2012-10-17", Statement }) });

const allowed = await visit("allowed");
assert.deepEqual(allowed, {
  putETag: (await s3.headObject({ Bucket, Key: "public/allowed.svg" })).ETag,
  post: 204,
  oversizedPost: 400,
  forgedPut: 403,
  get: IMAGE,
  publicImage: 7,
  privateImage: "blocked",
});

// CORS does not apply to images. A form needs no preflight, so the browser sends it and only hides the response.
const blocked = Object.fromEntries(Object.keys(allowed).map((name) => [name, "blocked"]));
assert.deepEqual(await visit("other"), { ...blocked, publicImage: 7 });
await assert.rejects(s3.headObject({ Bucket, Key: "public/other.svg" }), { name: "NotFound" });
server.close();
