import com.datastax.oss.driver.api.core.CqlSession;
import com.datastax.oss.driver.api.core.config.*;
import com.datastax.oss.driver.api.core.cql.*;
import com.fasterxml.jackson.databind.*;
import java.io.IOException;
import java.net.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.HdrHistogram.Recorder;
import org.apache.hc.client5.http.impl.classic.*;
import org.apache.hc.client5.http.impl.io.PoolingHttpClientConnectionManagerBuilder;
import org.apache.hc.core5.http.ContentType;
import org.apache.hc.core5.http.io.support.ClassicRequestBuilder;
import site.ycsb.*;
import site.ycsb.measurements.Measurements;
import site.ycsb.workloads.CoreWorkload;
import software.amazon.awssdk.core.exception.SdkClientException;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.dynamodb.DynamoDbClient;
import software.amazon.awssdk.services.dynamodb.model.*;

/**
 * Drives YCSB's {@link CoreWorkload} through three bindings. The arguments are the hosts of the nodes.
 *
 * <p>It reads a {@link Round} from each line of its input, and answers with a line of JSON. YCSB's own command would
 * start a cold JVM for each round.
 */
public class Ycsb {
    static final int RECORDS = 20_000;
    static final int THREADS = 64;
    static final List<String> FIELDS = IntStream.range(0, 10).mapToObj(number -> "field" + number).toList();
    static final int FIELD_LENGTH = 100;
    static final String TABLE = "usertable";
    /** The table whose inserts require that the key is absent. */
    static final String UNIQUE_TABLE = "uniquetable";
    static final ObjectMapper JSON = new ObjectMapper();

    /** The records that a round uses. */
    public enum Keys {
        /** The loaded records, which are written again and again. */
        LOADED,
        /** New records, whose inserts require that they are absent. */
        UNIQUE,
        /** New records. */
        NEW,
        /** The records of the API's latest round with new ones, each once. */
        COLD
    }

    /** One measurement. Without a mix, it loads the records. Without a rate, each reply starts the next request. */
    public record Round(String api, double[] mix, Keys keys, double seconds, double rate) {}

    /** The numbers of consecutive keys. */
    record KeyRange(long first, long count) {}

    /** A request to the node with an index. */
    interface Request<T> {
        T send(int node) throws IOException;
    }

    /** A binding that all threads share. It throws on failure, because the workload ignores a {@link Status}. */
    abstract static class Binding extends DB {
        final List<String> hosts;
        /** The node that has failed in this round, or -1. */
        volatile int failedNode = -1;

        Binding(List<String> hosts) {
            this.hosts = hosts;
        }

        abstract Stream<String> readFields(String key);

        abstract void writeField(String key, String field, String value);

        abstract void writeRecord(String table, String key, Map<String, String> fields);

        /** Acts as a load balancer: picks any node, and repeats a request elsewhere if its connection fails. */
        <T> T balance(Request<T> request) {
            int node = ThreadLocalRandom.current().nextInt(hosts.size());
            if (node == failedNode) return balance(request);
            try {
                return request.send(node);
            } catch (IOException | SdkClientException error) {
                if (failedNode != -1 && failedNode != node) throw new IllegalStateException(error);
                failedNode = node;
                return balance(request);
            }
        }

        @Override
        public Status read(String table, String key, Set<String> fields, Map<String, ByteIterator> result) {
            if (readFields(key).allMatch(value -> value.length() == FIELD_LENGTH)) return Status.OK;
            throw new IllegalStateException("the record " + key + " is incomplete");
        }

        @Override
        public Status update(String table, String key, Map<String, ByteIterator> values) {
            values.forEach((field, value) -> writeField(key, field, value.toString()));
            return Status.OK;
        }

        @Override
        public Status insert(String table, String key, Map<String, ByteIterator> values) {
            writeRecord(table, key, StringByteIterator.getStringMap(values));
            return Status.OK;
        }

        @Override
        public Status delete(String table, String key) {
            throw new IllegalStateException("no workload has deletes");
        }

        @Override
        public Status scan(
                String table, String key, int count, Set<String> fields, Vector<HashMap<String, ByteIterator>> result) {
            throw new IllegalStateException("no workload has scans");
        }
    }

    /** Cassandra's token-aware driver, with prepared statements and quorums. */
    static class CqlBinding extends Binding {
        final CqlSession session;
        final PreparedStatement select;
        /** The update of each field and the insert of each table, by that name. */
        final Map<String, PreparedStatement> writes = new HashMap<>();

        CqlBinding(List<String> hosts) {
            super(hosts);
            var config = DriverConfigLoader.programmaticBuilder()
                    .withDuration(DefaultDriverOption.REQUEST_TIMEOUT, Duration.ofMinutes(1))
                    .withString(DefaultDriverOption.REQUEST_CONSISTENCY, "QUORUM")
                    // Otherwise the driver would not repeat the requests to a killed node.
                    .withBoolean(DefaultDriverOption.REQUEST_DEFAULT_IDEMPOTENCE, true);
            session = CqlSession.builder()
                    .addContactPoints(hosts.stream().map(host -> new InetSocketAddress(host, 9042)).toList())
                    .withLocalDatacenter("datacenter1")
                    .withConfigLoader(config.build())
                    .build();
            session.execute(
                    "CREATE KEYSPACE ycsb WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}");
            for (var table : List.of(TABLE, UNIQUE_TABLE)) {
                session.execute("""
                        CREATE TABLE ycsb.%s (id text PRIMARY KEY, %s text)
                        WITH compaction = {'class': 'UnifiedCompactionStrategy'}
                        AND compression = {'class': 'LZ4Compressor', 'chunk_length_in_kb': 4}
                        """.formatted(table, String.join(" text, ", FIELDS)));
                var insert = "INSERT INTO ycsb.%s (id, %s) VALUES (?%s)"
                        .formatted(table, String.join(", ", FIELDS), ", ?".repeat(FIELDS.size()));
                writes.put(table, session.prepare(table.equals(TABLE) ? insert : insert + " IF NOT EXISTS"));
            }
            for (var field : FIELDS) {
                writes.put(field, session.prepare("UPDATE ycsb.%s SET %s = ? WHERE id = ?".formatted(TABLE, field)));
            }
            select = session.prepare("SELECT * FROM ycsb.%s WHERE id = ?".formatted(TABLE));
        }

        Stream<String> readFields(String key) {
            return FIELDS.stream().map(session.execute(select.bind(key)).one()::getString);
        }

        void writeField(String key, String field, String value) {
            session.execute(writes.get(field).bind(value, key));
        }

        void writeRecord(String table, String key, Map<String, String> fields) {
            var values = Stream.concat(Stream.of(key), FIELDS.stream().map(fields::get)).toArray();
            if (!session.execute(writes.get(table).bind(values)).wasApplied()) {
                throw new IllegalStateException(key + " already exists");
            }
        }
    }

    /** Quorate's records through Apache HttpClient, with strict quorums. */
    static class HttpBinding extends Binding {
        final CloseableHttpClient client;

        HttpBinding(List<String> hosts) {
            super(hosts);
            var pool = PoolingHttpClientConnectionManagerBuilder.create()
                    .setMaxConnPerRoute(THREADS)
                    .setMaxConnTotal(THREADS * hosts.size());
            client = HttpClients.createMinimal(pool.build());
        }

        JsonNode send(String method, String table, String key, Object body) {
            boolean isUnique = table.equals(UNIQUE_TABLE);
            var path = isUnique ? "kv/" + table + ".cas/" + key : "record/" + table + "/" + key + "?quorum=strict";
            return balance(node -> {
                var request = ClassicRequestBuilder.create(method)
                        .setUri("http://" + hosts.get(node) + ":7480/v1/" + path)
                        .addHeader("Authorization", "Bearer " + System.getenv("QUORATE_TOKEN"));
                if (isUnique) request.addHeader("If-None-Match", "*");
                if (body != null) request.setEntity(JSON.writeValueAsBytes(body), ContentType.APPLICATION_JSON);
                return client.execute(request.build(), response -> {
                    var json = JSON.readTree(response.getEntity().getContent().readAllBytes());
                    if (response.getCode() != 200) throw new IllegalStateException(response.getCode() + " " + json);
                    return json;
                });
            });
        }

        Stream<String> readFields(String key) {
            return FIELDS.stream().map(send("GET", TABLE, key, null).get("attributes")::get).map(JsonNode::asText);
        }

        void writeField(String key, String field, String value) {
            send("PATCH", TABLE, key, Map.of("set", Map.of(field, value)));
        }

        void writeRecord(String table, String key, Map<String, String> fields) {
            send("PUT", table, key, fields);
        }
    }

    /** Quorate's DynamoDB API through AWS's SDK, with its default retries and with consistent reads. */
    static class DynamoDbBinding extends Binding {
        final List<DynamoDbClient> clients = new ArrayList<>();

        DynamoDbBinding(List<String> hosts) {
            super(hosts);
            for (var host : hosts) {
                var endpoint = URI.create("http://" + host + ":7491");
                clients.add(DynamoDbClient.builder().endpointOverride(endpoint).region(Region.US_EAST_1).build());
            }
            for (var table : List.of(TABLE, UNIQUE_TABLE)) {
                var id = AttributeDefinition.builder().attributeName("id").attributeType("S").build();
                clients.get(0).createTable(request -> request.tableName(table)
                        .billingMode(BillingMode.PAY_PER_REQUEST)
                        .attributeDefinitions(id)
                        .keySchema(KeySchemaElement.builder().attributeName("id").keyType("HASH").build()));
                clients.get(0).waiter().waitUntilTableExists(request -> request.tableName(table));
            }
        }

        static Map<String, AttributeValue> string(String name, String value) {
            return Map.of(name, AttributeValue.fromS(value));
        }

        Stream<String> readFields(String key) {
            var request = GetItemRequest.builder().tableName(TABLE).key(string("id", key)).consistentRead(true);
            var item = balance(node -> clients.get(node).getItem(request.build())).item();
            return FIELDS.stream().map(item::get).map(AttributeValue::s);
        }

        void writeField(String key, String field, String value) {
            var request = UpdateItemRequest.builder().tableName(TABLE).key(string("id", key));
            request.updateExpression("SET " + field + " = :value").expressionAttributeValues(string(":value", value));
            balance(node -> clients.get(node).updateItem(request.build()));
        }

        void writeRecord(String table, String key, Map<String, String> fields) {
            var item = new HashMap<>(string("id", key));
            fields.forEach((field, value) -> item.putAll(string(field, value)));
            var request = PutItemRequest.builder().tableName(table).item(item);
            if (table.equals(UNIQUE_TABLE)) request.conditionExpression("attribute_not_exists(id)");
            balance(node -> clients.get(node).putItem(request.build()));
        }
    }

    /** Returns the workload of a round. Inserts number their keys from the end of {@code keys}. */
    static CoreWorkload workload(Round round, KeyRange keys) throws WorkloadException {
        var properties = new Properties();
        properties.put("table", round.keys == Keys.UNIQUE ? UNIQUE_TABLE : TABLE);
        properties.put("insertstart", String.valueOf(keys.first));
        properties.put("recordcount", String.valueOf(keys.first + keys.count));
        properties.put("operationcount", "0");
        properties.put("requestdistribution", round.keys == Keys.COLD ? "sequential" : "zipfian");
        var operations = List.of("read", "update", "readmodifywrite", "insert");
        for (int index = 0; round.mix != null && index < operations.size(); index++) {
            properties.put(operations.get(index) + "proportion", String.valueOf(round.mix[index]));
        }
        Measurements.setProperties(properties);
        var workload = new CoreWorkload();
        workload.init(properties);
        return workload;
    }

    /** Runs at most {@code limit} requests. With a rate, a latency counts from the time at which its request was due. */
    static Map<String, Number> run(Round round, CoreWorkload workload, Binding binding, long limit)
            throws InterruptedException {
        var recorder = new Recorder(3);
        var tickets = new AtomicLong();
        var failed = new AtomicLong();
        binding.failedNode = -1;
        long start = System.nanoTime();
        Runnable loop = () -> {
            while (true) {
                long ticket = tickets.getAndIncrement();
                long due = round.rate == 0 ? System.nanoTime() : start + Math.round(ticket * 1e9 / round.rate);
                if (ticket >= limit || round.mix != null && due - start > round.seconds * 1e9) return;
                try {
                    TimeUnit.NANOSECONDS.sleep(due - System.nanoTime());
                    if (round.mix == null) workload.doInsert(binding, null);
                    else workload.doTransaction(binding, null);
                    recorder.recordValue(Math.max(System.nanoTime() - due, 0));
                } catch (InterruptedException | RuntimeException error) {
                    if (failed.getAndIncrement() == 0) System.err.println(round.api + ": " + error);
                }
            }
        };
        var threads = Stream.generate(() -> new Thread(loop)).limit(THREADS).toList();
        threads.forEach(Thread::start);
        for (var thread : threads) thread.join();
        var latencies = recorder.getIntervalHistogram();
        return Map.of(
                "count", latencies.getTotalCount(),
                "failed", failed.get(),
                "rate", latencies.getTotalCount() * 1e9 / (System.nanoTime() - start),
                "p99", latencies.getValueAtPercentile(99) / 1e6,
                "max", latencies.getMaxValue() / 1e6);
    }

    public static void main(String[] arguments) throws Exception {
        // The drivers' threads would keep the JVM alive, and its parent waiting.
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        var hosts = List.of(arguments);
        var bindings = Map.of(
                "CQL", new CqlBinding(hosts), "HTTP", new HttpBinding(hosts), "DynamoDB", new DynamoDbBinding(hosts));
        long firstNewKey = RECORDS;
        var inserted = new HashMap<String, KeyRange>();
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var round = JSON.readValue(lines.nextLine(), Round.class);
            var keys = switch (round.keys) {
                case LOADED -> new KeyRange(0, RECORDS);
                case UNIQUE, NEW -> new KeyRange(0, firstNewKey);
                case COLD -> inserted.remove(round.api);
            };
            long limit = round.mix == null || round.keys == Keys.COLD ? keys.count : Long.MAX_VALUE;
            var result = run(round, workload(round, keys), bindings.get(round.api), limit);
            long requests = result.get("count").longValue() + result.get("failed").longValue();
            if (round.keys == Keys.NEW) inserted.put(round.api, new KeyRange(firstNewKey, requests));
            firstNewKey += requests;
            System.out.println(JSON.writeValueAsString(result));
        }
        System.exit(0);
    }
}
