import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.Optional;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Counts words with Flink, exactly once, and resumes from its last checkpoint.  test_word_counts.py describes the arguments. */
public class FlinkWords {
    public static void main(String[] arguments) throws Exception {
        Path checkpoints = Files.createDirectories(Path.of(arguments[1]));
        Configuration settings = new Configuration();
        for (String key : new String[] {"rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"}) {
            settings.setString(key, "127.0.0.1");
        }
        settings.setString("rest.bind-port", "0");
        settings.setString("io.tmp.dirs", checkpoints.getParent().toString());
        settings.setString("execution.checkpointing.interval", "2 s");
        settings.setString("execution.checkpointing.dir", checkpoints.toUri().toString());
        settings.setString("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION");
        // Any failure of the job ends the program, so that the test sees it.
        settings.setString("restart-strategy.type", "none");
        lastCheckpoint(checkpoints).ifPresent(path -> settings.setString("execution.state-recovery.path", path.toString()));

        KafkaSource<String> source = KafkaSource.<String>builder()
            .setBootstrapServers(arguments[0])
            .setTopics("words")
            .setGroupId("counter")
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
        KafkaRecordSerializationSchema<Tuple2<String, Long>> serializer = KafkaRecordSerializationSchema.builder()
            .setTopic("counts")
            .setKeySerializationSchema(new Field(0))
            .setValueSerializationSchema(new Field(1))
            .build();
        KafkaSink<Tuple2<String, Long>> sink = KafkaSink.<Tuple2<String, Long>>builder()
            .setBootstrapServers(arguments[0])
            .setRecordSerializer(serializer)
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix("counter")
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[2]))
            .build();

        StreamExecutionEnvironment environment = StreamExecutionEnvironment.createLocalEnvironment(1, settings);
        environment.fromSource(source, WatermarkStrategy.noWatermarks(), "words")
            .map(word -> Tuple2.of(word, 1L), Types.<Tuple2<String, Long>>TUPLE(Types.STRING, Types.LONG))
            .keyBy(count -> count.f0, Types.STRING)
            .sum(1)
            .sinkTo(sink);
        environment.execute();
    }

    /** Writes one field of a result as text. */
    record Field(int position) implements SerializationSchema<Tuple2<String, Long>> {
        public byte[] serialize(Tuple2<String, Long> count) {
            return count.getField(position).toString().getBytes();
        }
    }

    /** A complete checkpoint is a directory JOB/chk-NUMBER with the file _metadata. */
    static Optional<Path> lastCheckpoint(Path checkpoints) throws Exception {
        try (var paths = Files.walk(checkpoints)) {
            return paths.filter(path -> path.endsWith("_metadata"))
                .map(Path::getParent)
                .max(Comparator.comparingLong(path -> Long.parseLong(path.getFileName().toString().substring("chk-".length()))));
        }
    }
}
