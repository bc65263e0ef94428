//! The error codes of the S3 API, and their HTTP statuses.

use axum::http::StatusCode;

/// Defines [`S3ErrorCode`] from rows of the form `STATUS: Code Code;`.
macro_rules! error_codes {
    ($($status:ident: $($code:ident)+;)+) => {
        /// The `Code` element of an error, by which clients decide what to do.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum S3ErrorCode {
            $($($code,)+)+
            /// The code for a part of a bucket's configuration that does not exist. Each part has its own.
            NotConfigured(&'static str),
        }

        impl S3ErrorCode {
            pub(crate) const fn as_str(self) -> &'static str {
                match self {
                    $($(Self::$code => stringify!($code),)+)+
                    Self::NotConfigured(code) => code,
                }
            }

            pub(super) const fn status(self) -> StatusCode {
                match self {
                    $($(Self::$code)|+ => StatusCode::$status,)+
                    Self::NotConfigured(_) => StatusCode::NOT_FOUND,
                }
            }
        }
    };
}

error_codes! {
    BAD_REQUEST: AccessControlListNotSupported
        AuthorizationHeaderMalformed AuthorizationQueryParametersError BadDigest BadRequest EntityTooLarge
        EntityTooSmall ExpiredToken IncompleteBody InvalidArgument InvalidBucketAclWithObjectOwnership InvalidBucketName
        InvalidDigest InvalidPart InvalidPartOrder InvalidPolicyDocument InvalidRequest InvalidTag InvalidToken
        InvalidURI KeyTooLongError MalformedACLError MalformedPOSTRequest MalformedPolicy MalformedXML
        MaxMessageLengthExceeded MaxPostPreDataLengthExceededError MetadataTooLarge MissingRequestBodyError
        MissingSecurityHeader RequestHeaderSectionTooLarge RequestIsNotMultiPartContent RequestTimeout UnexpectedContent
        XAmzContentSHA256Mismatch;
    FORBIDDEN: AccessDenied AccessForbidden InvalidAccessKeyId QuotaExceeded RequestTimeTooSkewed SignatureDoesNotMatch;
    NOT_FOUND: NoSuchBucket NoSuchKey NoSuchUpload NoSuchVersion;
    METHOD_NOT_ALLOWED: MethodNotAllowed;
    CONFLICT: BucketAlreadyOwnedByYou BucketNotEmpty;
    LENGTH_REQUIRED: MissingContentLength;
    PRECONDITION_FAILED: PreconditionFailed;
    RANGE_NOT_SATISFIABLE: InvalidPartNumber InvalidRange;
    INTERNAL_SERVER_ERROR: InternalError;
    NOT_IMPLEMENTED: NotImplemented;
    SERVICE_UNAVAILABLE: ServiceUnavailable SlowDown;
    INSUFFICIENT_STORAGE: InsufficientStorage;
}
