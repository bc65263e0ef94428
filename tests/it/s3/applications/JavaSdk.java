// The AWS SDK for Java 2.x, which takes the endpoint and the key from the environment.

import java.util.Arrays;
import java.util.Map;
import java.util.Random;
import software.amazon.awssdk.core.async.AsyncRequestBody;
import software.amazon.awssdk.core.async.AsyncResponseTransformer;
import software.amazon.awssdk.core.sync.RequestBody;
import software.amazon.awssdk.services.s3.S3AsyncClient;
import software.amazon.awssdk.services.s3.S3Client;
import software.amazon.awssdk.services.s3.model.ObjectIdentifier;

public class JavaSdk {
    public static void main(String[] arguments) {
        try (var s3 = S3Client.create(); var parts = S3AsyncClient.builder().multipartEnabled(true).build()) {
            var metadata = Map.of("owner", "ann");
            s3.createBucket(it -> it.bucket("files"));
            s3.putObject(it -> it.bucket("files").key("a b").metadata(metadata), RequestBody.fromString("hello"));
            s3.copyObject(it -> it.sourceBucket("files").sourceKey("a b").destinationBucket("files").destinationKey("c"));
            var copy = s3.getObjectAsBytes(it -> it.bucket("files").key("c"));
            assert copy.asUtf8String().equals("hello") && copy.response().metadata().equals(metadata);
            assert s3.getObjectAsBytes(it -> it.bucket("files").key("c").range("bytes=1-3")).asUtf8String().equals("ell");

            var large = new byte[20 << 20];
            new Random(1).nextBytes(large);
            parts.putObject(it -> it.bucket("files").key("large"), AsyncRequestBody.fromBytes(large)).join();
            var read = parts.getObject(it -> it.bucket("files").key("large"), AsyncResponseTransformer.toBytes()).join();
            assert Arrays.equals(read.asByteArray(), large) && read.response().eTag().contains("-");

            var listed = s3.listObjectsV2Paginator(it -> it.bucket("files").maxKeys(2)).contents().stream();
            var keys = listed.map(it -> ObjectIdentifier.builder().key(it.key()).build()).toList();
            assert s3.deleteObjects(it -> it.bucket("files").delete(all -> all.objects(keys))).deleted().size() == 3;
            s3.deleteBucket(it -> it.bucket("files"));
        }
    }
}
