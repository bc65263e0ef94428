// A pod that stores an object with the AWS SDK for Java 2.x. Usage: java Pod.java KEY

import software.amazon.awssdk.core.sync.RequestBody;
import software.amazon.awssdk.services.s3.S3Client;

void main(String[] arguments) {
    try (var s3 = S3Client.create()) {
        s3.putObject(request -> request.bucket("lake").key(arguments[0]), RequestBody.fromString("hello"));
    }
}
