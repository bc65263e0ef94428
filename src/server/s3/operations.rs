//! The supported S3 operations and their access rules. All others fail with status 501, regardless of their body.

use s3s::{S3, S3Request, S3Response, S3Result, dto};

use super::handler::S3Handler;

/// The grant that an S3 operation needs. A copy also needs `read` on the bucket of its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessRule {
    /// The principal needs `read` on the bucket in the path.
    Read,
    /// The principal needs `write` on the bucket in the path.
    Write,
    /// Any principal is accepted, and the handler omits the buckets that it cannot read.
    Filtered,
}

/// Implements the `S3` trait from entries of the form `Rule trait_method: Input -> Output = handler_method`.
macro_rules! operations {
    ($($rule:ident $name:ident: $input:ident -> $output:ident = $handler:ident,)*) => {
        #[async_trait::async_trait]
        impl S3 for S3Handler {
            $(async fn $name(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                self.$handler(request).await
            })*
        }

        /// Returns the rule of an S3 operation, such as `PutObject`, or `None` if the operation is not supported.
        pub(super) fn access_rule(operation: &str) -> Option<AccessRule> {
            let rules = [$((stringify!($input), AccessRule::$rule)),*];
            rules.into_iter().find_map(|(input, rule)| (input.strip_suffix("Input") == Some(operation)).then_some(rule))
        }
    };
}

operations! {
    Write create_bucket: CreateBucketInput -> CreateBucketOutput = create,
    Read head_bucket: HeadBucketInput -> HeadBucketOutput = head,
    Write delete_bucket: DeleteBucketInput -> DeleteBucketOutput = delete,
    Filtered list_buckets: ListBucketsInput -> ListBucketsOutput = buckets,
    Read get_bucket_location: GetBucketLocationInput -> GetBucketLocationOutput = location,
    Read get_bucket_versioning: GetBucketVersioningInput -> GetBucketVersioningOutput = versioning,
    Write put_object: PutObjectInput -> PutObjectOutput = put,
    Read get_object: GetObjectInput -> GetObjectOutput = get,
    Read head_object: HeadObjectInput -> HeadObjectOutput = head_object,
    Read get_object_tagging: GetObjectTaggingInput -> GetObjectTaggingOutput = tags,
    Write delete_object: DeleteObjectInput -> DeleteObjectOutput = delete_object,
    Write delete_objects: DeleteObjectsInput -> DeleteObjectsOutput = delete_objects,
    Write copy_object: CopyObjectInput -> CopyObjectOutput = copy,
    Read list_objects: ListObjectsInput -> ListObjectsOutput = list,
    Read list_objects_v2: ListObjectsV2Input -> ListObjectsV2Output = list_v2,
    Write create_multipart_upload: CreateMultipartUploadInput -> CreateMultipartUploadOutput = create_upload,
    Write upload_part: UploadPartInput -> UploadPartOutput = put_part,
    Write upload_part_copy: UploadPartCopyInput -> UploadPartCopyOutput = copy_part,
    Write complete_multipart_upload: CompleteMultipartUploadInput -> CompleteMultipartUploadOutput = complete,
    Write abort_multipart_upload: AbortMultipartUploadInput -> AbortMultipartUploadOutput = abort,
    Read list_parts: ListPartsInput -> ListPartsOutput = list_parts,
    Read list_multipart_uploads: ListMultipartUploadsInput -> ListMultipartUploadsOutput = uploads,
}
