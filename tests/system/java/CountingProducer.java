// Writes "java 0", "java 1" and so on to the partitions in turn, with the default settings, until its input ends.
// Arguments: addresses, topic, number of partitions.  Prints "PARTITION OFFSET NUMBER" for each acknowledgement, or the error.

import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

public class CountingProducer {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
        int partitionCount = Integer.parseInt(arguments[2]);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            // Each byte of the input asks for one record.
            for (int count = 0; System.in.read() >= 0; count++) {
                int number = count;
                producer.send(
                        new ProducerRecord<>(arguments[1], number % partitionCount, null, "java " + number),
                        (written, error) -> System.out.println(
                                error == null ? written.partition() + " " + written.offset() + " " + number : error));
            }
        }
    }
}
