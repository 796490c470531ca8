// The commands of ../test_clients.py with Java's client.
import java.io.*;
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;

public class Client {
    public static void main(String[] arguments) throws Exception {
        String name = arguments[2];
        Map<String, Object> settings = new HashMap<>(Map.of(
            "bootstrap.servers", arguments[0], "security.protocol", "SASL_PLAINTEXT", "sasl.mechanism", "SCRAM-SHA-512",
            "sasl.jaas.config", "org.apache.kafka.common.security.scram.ScramLoginModule required username=alice password=" + arguments[1] + ";"));
        switch (arguments[3]) {
            case "create" -> Admin.create(settings).createTopics(List.of(new NewTopic(name, 3, (short) 3))).all().get();
            case "produce" -> {
                settings.putAll(Map.of("compression.type", arguments[4], "enable.idempotence", true));
                var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
                var lines = new BufferedReader(new InputStreamReader(System.in)).lines();
                for (var sent : lines.map(line -> producer.send(new ProducerRecord<>(name, line, line))).toList()) sent.get();
            }
            case "transact" -> {
                int timeout = Integer.parseInt(arguments[4]);
                settings.putAll(Map.of("transactional.id", name, "transaction.timeout.ms", timeout));
                var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
                producer.initTransactions();
                var lines = new BufferedReader(new InputStreamReader(System.in));
                for (String line; (line = lines.readLine()) != null;) {
                    producer.beginTransaction();
                    try {
                        for (int partition : List.of(0, 1)) producer.send(new ProducerRecord<>(name, partition, null, line));
                        producer.flush();
                        if (line.equals("pause")) Thread.sleep(2 * timeout);
                        producer.commitTransaction();
                        System.out.println("committed");
                    } catch (org.apache.kafka.common.KafkaException error) {
                        System.err.println(error);
                        producer.abortTransaction();
                        System.out.println("aborted");
                    }
                }
            }
            case "consume" -> {
                settings.putAll(Map.of("group.id", name, "auto.offset.reset", "earliest"));
                try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
                    consumer.subscribe(List.of(name));
                    for (int left = Integer.parseInt(arguments[4]); left > 0;) {
                        for (var record : consumer.poll(Duration.ofSeconds(1))) {
                            System.out.println(record.value());
                            left--;
                        }
                    }
                }
            }
            case "administer" -> {
                var admin = Admin.create(settings);
                var topic = new ConfigResource(ConfigResource.Type.TOPIC, name);
                var change = new AlterConfigOp(new ConfigEntry("retention.ms", arguments[4]), AlterConfigOp.OpType.SET);
                admin.incrementalAlterConfigs(Map.of(topic, List.of(change))).all().get();
                admin.createPartitions(Map.of(name, NewPartitions.increaseTo(4))).all().get();
                System.out.println(admin.describeConfigs(List.of(topic)).all().get().get(topic).get("retention.ms").value());
                for (var group : admin.listConsumerGroups().all().get()) System.out.println(group.groupId());
            }
            case "delete" -> Admin.create(settings).deleteTopics(List.of(name)).all().get();
        }
    }
}
