import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.util.Arrays;
import java.util.HexFormat;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.generic.GenericDatumWriter;
import org.apache.avro.io.DecoderFactory;
import org.apache.avro.io.EncoderFactory;

/**
 * Reads payloads with another schema, as Java's consumers do.
 *
 * <p>A line of input has the writer's schema, the reader's schema and a payload in hex, with tabs
 * between them. A line of output has what was read, written in the reader's schema, or "!" and the
 * error.
 */
public class Resolve {
  public static void main(String[] arguments) throws Exception {
    var input = new BufferedReader(new InputStreamReader(System.in));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      try {
        System.out.println(resolved(line.split("\t", -1)));
      } catch (Exception error) {
        System.out.println("!" + error.toString().replaceAll("[^ -~]", " "));
      }
    }
  }

  private static String resolved(String[] parts) throws Exception {
    var writer = new Schema.Parser().parse(parts[0]);
    var reader = new Schema.Parser().parse(parts[1]);
    var payload = HexFormat.of().parseHex(parts[2]);
    // Avro 1.12.2 checks an array's length by the size of the reader's items, and so refuses small
    // numbers that it should promote to doubles. Padding passes that check, and is never read.
    var padded = Arrays.copyOf(payload, 8 * payload.length);
    var decoder = DecoderFactory.get().binaryDecoder(padded, null);
    var value = new GenericDatumReader<Object>(writer, reader).read(null, decoder);
    var output = new ByteArrayOutputStream();
    var encoder = EncoderFactory.get().directBinaryEncoder(output, null);
    new GenericDatumWriter<Object>(reader).write(value, encoder);
    return HexFormat.of().formatHex(output.toByteArray());
  }
}
