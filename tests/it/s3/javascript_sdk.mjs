// Tests the AWS SDK for JavaScript with its default settings, which include virtual-hosted addressing.
// The endpoint, a host name, and the access key come from the environment.

import assert from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import dns from "node:dns";
import { Readable } from "node:stream";
import { test } from "node:test";
import * as sdk from "@aws-sdk/client-s3";
import { Upload } from "@aws-sdk/lib-storage";
import { createPresignedPost } from "@aws-sdk/s3-presigned-post";
import { getSignedUrl } from "@aws-sdk/s3-request-presigner";

// Replaces a wildcard DNS record, because not every system resolves the subdomains of localhost.
const lookup = dns.lookup;
dns.lookup = (_, ...rest) => lookup("127.0.0.1", ...rest);

const s3 = new sdk.S3();
// Results are checked by path, so that a request cannot pass by reading from the same wrong place that it wrote to.
const byPath = new sdk.S3({ forcePathStyle: true });
const Bucket = "mine";
const read = async (Key) => Buffer.from(await (await byPath.getObject({ Bucket, Key })).Body.transformToByteArray());
const presignedPut = async (command, body) => fetch(await getSignedUrl(s3, command), { method: "PUT", body });
const expectStatus = async (response, status) => assert.equal(response.status, status, await response.text());

await byPath.createBucket({ Bucket });

test("the bucket is in the host name", async () => {
  assert.match(await getSignedUrl(s3, new sdk.GetObjectCommand({ Bucket, Key: "a" })), /^http:\/\/mine\./);
  await s3.createBucket({ Bucket: "hosted" });
  await byPath.headBucket({ Bucket: "hosted" });
  await s3.deleteBucket({ Bucket: "hosted" });
  assert.deepEqual((await s3.listBuckets({})).Buckets.map((bucket) => bucket.Name), [Bucket]);
});

test("a key that starts with the name of another bucket does not affect that bucket", async () => {
  await byPath.createBucket({ Bucket: "other" });
  await s3.putObject({ Bucket, Key: "other/x", Body: "hello" });
  await s3.deleteObject({ Bucket, Key: "other" });
  assert.equal((await byPath.listObjectsV2({ Bucket: "other" })).KeyCount, 0);
  assert.equal(String(await read("other/x")), "hello");
});

test("keys with special characters are listed and deleted", async () => {
  const keys = ["odd/ a+b ", "odd/%2F", "odd/<&>", "odd/a\r\nb", "odd/\u00fc"];
  for (const Key of keys) await byPath.putObject({ Bucket, Key, Body: "x" });
  const listed = [];
  for await (const page of sdk.paginateListObjectsV2({ client: s3, pageSize: 2 }, { Bucket, Prefix: "odd/" })) {
    listed.push(...(page.Contents ?? []).map((object) => object.Key));
  }
  assert.deepEqual(listed, keys);
  await s3.deleteObjects({ Bucket, Delete: { Objects: keys.map((Key) => ({ Key })) } });
  assert.equal((await byPath.listObjectsV2({ Bucket, Prefix: "odd/" })).KeyCount, 0);
});

test("a stream is uploaded with a trailing checksum", async () => {
  const body = randomBytes(100_000);
  await s3.putObject({ Bucket, Key: "stream", Body: Readable.from([body]), ContentLength: body.length });
  assert(body.equals(await read("stream")));
});

test("lib-storage uploads in parts, with a checksum and tags", async () => {
  const [Key, body, tags] = ["large", randomBytes(11 << 20), [{ Key: "team", Value: "web" }]];
  await new Upload({ client: s3, tags, params: { Bucket, Key, Body: Readable.from([body]) } }).done();
  assert(body.equals(await read(Key)));
  assert.match((await s3.headObject({ Bucket, Key, ChecksumMode: "ENABLED" })).ChecksumCRC32, /-3$/);
  assert.deepEqual((await s3.getObjectTagging({ Bucket, Key })).TagSet, tags);
});

test("a presigned PUT stores its metadata, although the URL has the CRC32 of an empty body", async () => {
  const command = new sdk.PutObjectCommand({ Bucket, Key: "signed", Metadata: { owner: "ann" } });
  assert.equal(new URL(await getSignedUrl(s3, command)).searchParams.get("x-amz-checksum-crc32"), "AAAAAA==");
  await expectStatus(await presignedPut(command, "hello"), 200);
  assert.deepEqual((await byPath.headObject({ Bucket, Key: "signed" })).Metadata, { owner: "ann" });
  assert.equal(String(await read("signed")), "hello");
  const response = await fetch(await getSignedUrl(s3, new sdk.GetObjectCommand({ Bucket, Key: "signed" })));
  assert.equal(await response.text(), "hello");
});

test("a presigned PUT enforces an explicit checksum", async () => {
  const ChecksumSHA256 = createHash("sha256").update("right").digest("base64");
  const command = new sdk.PutObjectCommand({ Bucket, Key: "checked", ChecksumSHA256 });
  await expectStatus(await presignedPut(command, "right"), 200);
  await expectStatus(await presignedPut(command, "wrong"), 400);
  assert.equal(String(await read("checked")), "right");
});

test("a presigned PUT with an unsupported feature is refused", async () => {
  const command = new sdk.PutObjectCommand({ Bucket, Key: "locked", ObjectLockLegalHoldStatus: "ON" });
  await expectStatus(await presignedPut(command, "hello"), 501);
  await assert.rejects(read("locked"), { name: "NoSuchKey" });
});

test("a presigned copy copies its source", async () => {
  await byPath.putObject({ Bucket, Key: "source", Body: "hello" });
  const command = new sdk.CopyObjectCommand({ Bucket, Key: "target", CopySource: `${Bucket}/source` });
  await expectStatus(await presignedPut(command), 200);
  assert.equal(String(await read("target")), "hello");
});

test("a presigned part completes a multipart upload", async () => {
  const upload = { Bucket, Key: "parts" };
  upload.UploadId = (await s3.createMultipartUpload(upload)).UploadId;
  const response = await presignedPut(new sdk.UploadPartCommand({ ...upload, PartNumber: 1 }), "hello");
  await expectStatus(response, 200);
  const Parts = [{ PartNumber: 1, ETag: response.headers.get("ETag") }];
  await s3.completeMultipartUpload({ ...upload, MultipartUpload: { Parts } });
  assert.equal(String(await read("parts")), "hello");
});

test("a presigned form stores its file under the file's name", async () => {
  const { url, fields } = await createPresignedPost(s3, { Bucket, Key: "forms/${filename}" });
  const body = new FormData();
  for (const [name, value] of Object.entries(fields)) body.append(name, value);
  body.append("file", new File(["hello"], "a.txt"));
  await expectStatus(await fetch(url, { method: "POST", body }), 204);
  assert.equal(String(await read("forms/a.txt")), "hello");
});
