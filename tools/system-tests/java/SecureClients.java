import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Produces and consumes with the Java client for integration/test_client_security.py.
 *
 * <p>Each line of standard input is a JSON array of tasks, which run concurrently. The reply is one line with an array
 * of their errors, in which an empty string means success.
 */
public final class SecureClients {
    /** Produces {@code records} records, one per interval, and consumes each before it produces the next. */
    public record Task(Map<String, Object> config, String topic, int partition, int records, int intervalMs)
            implements Callable<Void> {
        @Override
        public Void call() throws Exception {
            try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
                    var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
                consumer.assign(List.of(new TopicPartition(topic, partition)));
                for (int index = 0; index < records; index++) {
                    String value = Integer.toString(index);
                    producer.send(new ProducerRecord<>(topic, partition, null, value)).get();
                    List<String> consumed = new ArrayList<>();
                    consumer.poll(Duration.ofSeconds(30)).forEach(record -> consumed.add(record.value()));
                    if (!consumed.equals(List.of(value))) {
                        throw new IllegalStateException("consumed " + consumed + " instead of " + value);
                    }
                    Thread.sleep(intervalMs);
                }
            }
            return null;
        }
    }

    public static void main(String[] arguments) throws Exception {
        ObjectMapper json = new ObjectMapper();
        ExecutorService threads = Executors.newCachedThreadPool();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            List<String> errors = new ArrayList<>();
            for (Future<Void> result : threads.invokeAll(List.of(json.readValue(line, Task[].class)))) {
                errors.add(errorOf(result));
            }
            System.out.println(json.writeValueAsString(errors));
        }
        threads.shutdown();
    }

    private static String errorOf(Future<Void> result) throws InterruptedException {
        try {
            result.get();
            return "";
        } catch (ExecutionException error) {
            return error.getMessage();
        }
    }
}
