// The Java client of `python -m benchmarks.usual`.  Unlike Kafka's ProducerPerformance, it writes for a given time, and one warm JVM
// serves all loads.
//
// Each line of stdin is a load:    TOPIC RECORD_SIZE SECONDS DRAIN_SECONDS [SETTING=VALUE ...]
// Each line of stdout is a result: done ACKNOWLEDGED SECONDS MISSING, or: failed REASON

import java.time.Duration;
import java.util.Properties;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class UsualProducer {
    public static void main(String[] arguments) {
        Scanner lines = new Scanner(System.in);
        while (lines.hasNextLine()) {
            try {
                System.out.println(load(lines.nextLine().trim().split(" ")));
            } catch (Exception error) {
                System.out.println("failed " + error.toString().replace('\n', ' '));
            }
        }
    }

    static String load(String[] words) throws Exception {
        Properties settings = new Properties();
        for (int place = 4; place < words.length; place++) {
            String[] pair = words[place].split("=", 2);
            settings.put(pair[0], pair[1]);
        }
        byte[] value = new byte[Integer.parseInt(words[1])];
        new Random().nextBytes(value);
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        try {
            for (var partition : producer.partitionsFor(words[0])) {
                producer.send(new ProducerRecord<>(words[0], partition.partition(), null, new byte[0])).get();
            }
            return flood(producer, words[0], value, Double.parseDouble(words[2]), Double.parseDouble(words[3]));
        } finally {
            producer.close(Duration.ZERO);
        }
    }

    static String flood(KafkaProducer<byte[], byte[]> producer, String topic, byte[] value, double seconds, double drainSeconds)
            throws Exception {
        Semaphore answers = new Semaphore(0);
        AtomicReference<Exception> refusal = new AtomicReference<>();
        Callback callback = (metadata, error) -> {
            if (error != null) refusal.set(error);
            answers.release();
        };
        long began = System.nanoTime();
        int sent = 0;
        double elapsed;
        // A slow system needs seconds for the client's buffer of 32 MiB.  So stop when the records sent will take the whole time.
        do {
            producer.send(new ProducerRecord<>(topic, value), callback);
            sent++;
            elapsed = (System.nanoTime() - began) / 1e9;
        } while (elapsed < seconds / 2 || elapsed * sent < seconds * answers.availablePermits());
        boolean isDone = answers.tryAcquire(sent, (long) (1000 * drainSeconds), TimeUnit.MILLISECONDS);
        int acknowledged = isDone ? sent : answers.availablePermits();
        elapsed = (System.nanoTime() - began) / 1e9;
        if (refusal.get() != null) throw refusal.get();
        return "done " + acknowledged + " " + elapsed + " " + (sent - acknowledged);
    }
}
