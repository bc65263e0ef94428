//! The supported S3 operations. All others fail with status 501, regardless of their body.

use s3s::{S3, S3Request, S3Response, S3Result, dto};

use super::handler::S3Handler;

/// Implements the `S3` trait from entries of the form `trait_method: Input -> Output = handler_method`.
macro_rules! operations {
    ($($name:ident: $input:ident -> $output:ident = $handler:ident,)*) => {
        #[async_trait::async_trait]
        impl S3 for S3Handler {
            $(async fn $name(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                self.$handler(request).await
            })*
        }

        /// Returns whether an S3 operation, such as `PutObject`, is supported.
        pub(super) fn is_supported(operation: &str) -> bool {
            [$(stringify!($input)),*].iter().any(|input| input.strip_suffix("Input") == Some(operation))
        }
    };
}

operations! {
    create_bucket: CreateBucketInput -> CreateBucketOutput = create,
    head_bucket: HeadBucketInput -> HeadBucketOutput = head,
    delete_bucket: DeleteBucketInput -> DeleteBucketOutput = delete,
    list_buckets: ListBucketsInput -> ListBucketsOutput = buckets,
    get_bucket_location: GetBucketLocationInput -> GetBucketLocationOutput = location,
    get_bucket_versioning: GetBucketVersioningInput -> GetBucketVersioningOutput = versioning,
    put_object: PutObjectInput -> PutObjectOutput = put,
    get_object: GetObjectInput -> GetObjectOutput = get,
    head_object: HeadObjectInput -> HeadObjectOutput = head_object,
    get_object_tagging: GetObjectTaggingInput -> GetObjectTaggingOutput = tags,
    delete_object: DeleteObjectInput -> DeleteObjectOutput = delete_object,
    delete_objects: DeleteObjectsInput -> DeleteObjectsOutput = delete_objects,
    copy_object: CopyObjectInput -> CopyObjectOutput = copy,
    list_objects: ListObjectsInput -> ListObjectsOutput = list,
    list_objects_v2: ListObjectsV2Input -> ListObjectsV2Output = list_v2,
    create_multipart_upload: CreateMultipartUploadInput -> CreateMultipartUploadOutput = create_upload,
    upload_part: UploadPartInput -> UploadPartOutput = put_part,
    upload_part_copy: UploadPartCopyInput -> UploadPartCopyOutput = copy_part,
    complete_multipart_upload: CompleteMultipartUploadInput -> CompleteMultipartUploadOutput = complete,
    abort_multipart_upload: AbortMultipartUploadInput -> AbortMultipartUploadOutput = abort,
    list_parts: ListPartsInput -> ListPartsOutput = list_parts,
    list_multipart_uploads: ListMultipartUploadsInput -> ListMultipartUploadsOutput = uploads,
}
