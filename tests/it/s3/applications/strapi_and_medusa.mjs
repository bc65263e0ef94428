// The storage drivers of Strapi and Medusa publish files. Only `uploads/` of the bucket `media` is public.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import medusaModule from "@medusajs/file-s3";
import strapiProvider from "@strapi/provider-upload-aws-s3";

const { AWS_ENDPOINT_URL: endpoint } = process.env;

async function checkAndDelete(url, content, remove) {
  const response = await fetch(url);
  assert.deepEqual([response.status, response.headers.get("content-type")], [200, "image/png"], url);
  assert.ok(content.equals(await response.bytes()), url);
  await remove();
  // The policy allows no listing of this key, so a missing file looks like a private one.
  assert.equal((await fetch(url)).status, 403, url);
}

const s3Options = { endpoint, forcePathStyle: true, params: { Bucket: "media" } };
const strapi = strapiProvider.init({ rootPath: "uploads", s3Options });
// The larger file is uploaded in parts, and its URL comes from the reply to `CompleteMultipartUpload`.
for (const size of [1000, 6_000_000]) {
  const file = { hash: "a cat", ext: ".png", mime: "image/png", buffer: randomBytes(size) };
  await strapi.upload(file);
  await checkAndDelete(file.url, file.buffer, () => strapi.delete(file));
}
const outside = strapiProvider.init({ rootPath: "private", s3Options });
await assert.rejects(outside.upload({ hash: "cat", buffer: randomBytes(1000) }), /s3:GetObject/);

const [MedusaService] = medusaModule.default.services;
const medusa = new MedusaService({ logger: console }, {
  endpoint,
  authentication_method: "s3-iam-role", // The SDK then reads the access key from the environment.
  bucket: "media",
  prefix: "uploads/",
  file_url: `${endpoint}/media`,
  additional_client_config: { forcePathStyle: true },
});
const image = randomBytes(1000);
const upload = { filename: "a cat.png", mimeType: "image/png", content: image.toString("base64"), access: "public" };
const { url, key } = await medusa.upload(upload);
await checkAndDelete(url, image, () => medusa.delete([{ fileKey: key }]));
