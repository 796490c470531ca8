// Producers and members of groups with their default settings.  clients.py explains the arguments and the output.

import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class SteadyClients {
    static final Duration INTERVAL = Duration.ofMillis(500);

    public static void main(String[] arguments) {
        String addresses = arguments[0];
        String topic = arguments[1];
        int partitionCount = Integer.parseInt(arguments[2]);
        for (int count = 0; count < Integer.parseInt(arguments[3]); count++) {
            int instance = count;
            new Thread(() -> produce(instance, addresses, topic, partitionCount)).start();
            new Thread(() -> transactForever(instance, addresses, topic + "-transactions", partitionCount)).start();
            new Thread(() -> consume(instance, addresses, topic)).start();
        }
    }

    static void produce(int instance, String addresses, String topic, int partitionCount) {
        Map<String, Object> settings = Map.of("bootstrap.servers", addresses);
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        while (true) {
            for (int partition = 0; partition < partitionCount; partition++) {
                producer.send(
                        new ProducerRecord<>(topic, partition, null, "a record"),
                        (written, error) -> say("producer", instance, error == null ? written.partition() : "error " + error));
            }
            pause();
        }
    }

    static void transactForever(int instance, String addresses, String topic, int partitionCount) {
        Map<String, Object> settings = Map.of("bootstrap.servers", addresses, "transactional.id", "java-" + instance);
        while (true) {
            try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
                producer.initTransactions();
                while (true) {
                    transact(instance, producer, topic, partitionCount);
                    pause();
                }
            } catch (RuntimeException error) {
                say("transactor", instance, "ended " + error);
                pause();
            }
        }
    }

    static void transact(int instance, KafkaProducer<String, String> producer, String topic, int partitionCount) {
        producer.beginTransaction();
        try {
            for (int partition = 0; partition < partitionCount; partition++) {
                producer.send(new ProducerRecord<>(topic, partition, null, "a record"));
            }
            producer.commitTransaction();
            for (int partition = 0; partition < partitionCount; partition++) {
                say("transactor", instance, partition);
            }
        } catch (KafkaException error) {
            say("transactor", instance, "error " + error);
            producer.abortTransaction();
        }
    }

    static void consume(int instance, String addresses, String topic) {
        Map<String, Object> settings = Map.of("bootstrap.servers", addresses, "group.id", "java-" + instance);
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) {
            try {
                var records = consumer.poll(INTERVAL);
                if (!records.isEmpty()) {
                    consumer.commitSync();
                    records.partitions().forEach(each -> say("member", instance, each.partition()));
                    pause();
                }
            } catch (KafkaException error) {
                say("member", instance, "error " + error);
            }
        }
    }

    static void say(String role, int instance, Object text) {
        System.out.println(role + " " + instance + " " + text.toString().replace('\n', ' '));
    }

    static void pause() {
        try {
            Thread.sleep(INTERVAL.toMillis());
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }
}
