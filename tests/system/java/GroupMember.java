// A member with group.protocol=consumer.  It takes the arguments and prints the events of tests/system/groups/kafka_group_member.py.

import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.SubscriptionPattern;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

public class GroupMember implements ConsumerRebalanceListener {
    static volatile boolean isStopping;

    static void say(String event) {
        System.out.println(System.nanoTime() / 1e9 + " " + event);
    }

    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
        say("assigned");
        partitions.forEach(each -> say("owns " + each.partition()));
    }

    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
        partitions.forEach(each -> say("drops " + each.partition()));
    }

    public static void main(String[] arguments) {
        var hasLeft = new CountDownLatch(1);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            isStopping = true;
            try {
                hasLeft.await();
            } catch (InterruptedException error) {
                Thread.currentThread().interrupt();
            }
        }));
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", arguments[1],
            "group.protocol", "consumer",
            "auto.offset.reset", "earliest",
            "enable.auto.commit", false);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(new SubscriptionPattern(arguments[2] + "(-[0-9]+)?"), new GroupMember());
            while (!isStopping) {
                var ends = new HashMap<TopicPartition, OffsetAndMetadata>();
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    say("read " + record.partition() + " " + record.offset() + " " + record.value());
                    ends.put(new TopicPartition(record.topic(), record.partition()), new OffsetAndMetadata(record.offset() + 1));
                }
                if (!ends.isEmpty()) {
                    consumer.commitSync(ends);
                    ends.forEach((each, end) -> say("committed " + each.partition() + " " + end.offset()));
                }
            }
        } finally {
            hasLeft.countDown();
        }
    }
}
