// The enhanced client of the AWS SDK for Java 2.x, which takes the endpoint and the key from the environment.

import software.amazon.awssdk.enhanced.dynamodb.*;
import software.amazon.awssdk.enhanced.dynamodb.extensions.annotations.DynamoDbVersionAttribute;
import software.amazon.awssdk.enhanced.dynamodb.mapper.annotations.*;
import software.amazon.awssdk.enhanced.dynamodb.model.QueryConditional;
import software.amazon.awssdk.services.dynamodb.model.ConditionalCheckFailedException;

public class JavaSdk {
    @DynamoDbBean
    public static class Order {
        private String id, shop;
        private Long version;

        @DynamoDbPartitionKey public String getId() { return id; }
        @DynamoDbSecondaryPartitionKey(indexNames = "byShop") public String getShop() { return shop; }
        @DynamoDbVersionAttribute public Long getVersion() { return version; }
        public void setId(String value) { id = value; }
        public void setShop(String value) { shop = value; }
        public void setVersion(Long value) { version = value; }
    }

    static Order order(String id) {
        var order = new Order();
        order.setId(id);
        order.setShop("north");
        return order;
    }

    public static void main(String[] arguments) {
        var client = DynamoDbEnhancedClient.create();
        var orders = client.table("Orders", TableSchema.fromBean(Order.class));
        orders.createTable();
        orders.putItem(order("a"));
        client.transactWriteItems(it -> it.addPutItem(orders, order("b")).addPutItem(orders, order("c")));

        var stale = orders.getItem(order("a"));
        stale.setShop("south");
        assert orders.updateItem(stale).getVersion() == stale.getVersion() + 1;
        try {
            orders.updateItem(stale);
            assert false : "a stale version was written";
        } catch (ConditionalCheckFailedException expected) {
        }

        var north = QueryConditional.keyEqualTo(key -> key.partitionValue("north"));
        var pages = orders.index("byShop").query(it -> it.queryConditional(north).limit(1));
        assert pages.stream().mapToInt(page -> page.items().size()).sum() == 2;
        orders.deleteItem(it -> it.key(key -> key.partitionValue("b")));
        assert orders.scan().items().stream().count() == 2;
        orders.deleteTable();
    }
}
