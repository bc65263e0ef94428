// A pod that stores an object with the AWS SDK for JavaScript. Usage: node pod.mjs KEY

import { S3 } from "@aws-sdk/client-s3";

await new S3().putObject({ Bucket: "lake", Key: process.argv[2], Body: "hello" });
