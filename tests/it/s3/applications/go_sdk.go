// The AWS SDK for Go v2, which takes the endpoint and the key from the environment.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/feature/s3/transfermanager"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, bucket, key := context.Background(), aws.String("files"), aws.String("large")
	client := s3.NewFromConfig(must(config.LoadDefaultConfig(ctx)))
	must(client.CreateBucket(ctx, &s3.CreateBucketInput{Bucket: bucket}))
	data := make([]byte, 20<<20)
	must(rand.Read(data))
	upload := transfermanager.UploadObjectInput{Bucket: bucket, Key: key, Body: bytes.NewReader(data)}
	must(transfermanager.New(client).UploadObject(ctx, &upload))
	must(client.PutObject(ctx, &s3.PutObjectInput{Bucket: bucket, Key: aws.String("a b"), Body: bytes.NewReader(data[:9])}))
	must(client.CopyObject(ctx, &s3.CopyObjectInput{Bucket: bucket, Key: aws.String("c"), CopySource: aws.String("files/large")}))
	for name, expected := range map[string][]byte{"large": data, "a b": data[:9], "c": data} {
		object := must(client.GetObject(ctx, &s3.GetObjectInput{Bucket: bucket, Key: &name}))
		if !bytes.Equal(must(io.ReadAll(object.Body)), expected) {
			panic(name + " has other bytes")
		}
	}
	pages := s3.NewListObjectsV2Paginator(client, &s3.ListObjectsV2Input{Bucket: bucket, MaxKeys: aws.Int32(2)})
	var all types.Delete
	for pages.HasMorePages() {
		for _, object := range must(pages.NextPage(ctx)).Contents {
			all.Objects = append(all.Objects, types.ObjectIdentifier{Key: object.Key})
		}
	}
	must(client.DeleteObjects(ctx, &s3.DeleteObjectsInput{Bucket: bucket, Delete: &all}))
	must(client.DeleteBucket(ctx, &s3.DeleteBucketInput{Bucket: bucket}))
}
