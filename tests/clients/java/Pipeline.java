// The program of ../test_shards.py with Java's client: transaction.version=2, and both protocols of groups.
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.*;

public class Pipeline {
    static final int PARTITIONS = 6;
    static final Duration POLL = Duration.ofMillis(200);
    static String addresses;

    public static void main(String[] arguments) {
        addresses = arguments[0];
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        new Thread(Pipeline::transform).start();
        new Thread(Pipeline::read).start();
        try (var producer = producer(Map.of()); var lines = new Scanner(System.in)) {
            while (lines.hasNextInt()) {
                int number = lines.nextInt();
                producer.send(new ProducerRecord<>("java-in", number % PARTITIONS, null, "" + number), (written, error) -> {
                    if (error != null) fail(error);
                });
            }
        }
    }

    static void transform() {
        while (true) {
            var producer = producer(Map.of("transactional.id", "java"));
            try (var consumer = consumer("java-in", "classic", false)) {
                producer.initTransactions();
                for (int count = 0;; count++) {
                    var inputs = consumer.poll(POLL);
                    if (inputs.isEmpty()) continue;
                    if (count % 3 == 0) transact(producer, consumer, inputs, false);
                    transact(producer, consumer, inputs, true);
                }
            } catch (KafkaException error) {
                System.err.println("java starts again: " + error + " " + error.getCause());
                producer.close(Duration.ZERO);
            }
        }
    }

    static void transact(Producer<String, String> producer, Consumer<String, String> consumer, ConsumerRecords<String, String> inputs, boolean commits) {
        producer.beginTransaction();
        for (var input : inputs) {
            int partition = Integer.parseInt(input.value()) / PARTITIONS % PARTITIONS;
            producer.send(new ProducerRecord<>("java-out", partition, null, commits ? input.value() : "-1"));
        }
        producer.sendOffsetsToTransaction(inputs.nextOffsets(), consumer.groupMetadata());
        producer.flush();
        if (commits) producer.commitTransaction();
        else producer.abortTransaction();
    }

    static void read() {
        var consumer = consumer("java-out", "consumer", true);
        while (true) {
            for (var each : consumer.poll(POLL)) System.out.println(each.partition() + " " + each.offset() + " " + each.value());
        }
    }

    static Producer<String, String> producer(Map<String, Object> own) {
        var settings = new HashMap<>(own);
        settings.put("bootstrap.servers", addresses);
        return new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    }

    static Consumer<String, String> consumer(String topic, String protocol, boolean commits) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", addresses, "group.id", topic, "group.instance.id", "only", "group.protocol", protocol,
            "enable.auto.commit", commits, "auto.offset.reset", "earliest", "isolation.level", "read_committed");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }
}
