import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Produces and consumes numbered records with the Java client for integration/test_client_relay.py.
 *
 * <p>The arguments are the topic, its partition count, the size of a value, the interval between two records of a
 * partition in milliseconds, and client configs as KEY=VALUE. With a {@code transactional.id}, every third transaction
 * is aborted. Standard output has the lines "acknowledged PARTITION NUMBER" and "consumed PARTITION NUMBER". When
 * standard input has data, the producer finishes and prints "finished". Any error ends the process.
 */
public record NumberedRecords(
        String topic, int partitions, int valueBytes, int intervalMs, Map<String, Object> config) {
    private static final int RECORDS_PER_TRANSACTION = 5;
    private static final int ABORTED_NUMBER = -1;

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        Map<String, Object> config = new HashMap<>();
        for (String argument : List.of(arguments).subList(4, arguments.length)) {
            String[] pair = argument.split("=", 2);
            config.put(pair[0], pair[1]);
        }
        int partitions = Integer.parseInt(arguments[1]);
        int valueBytes = Integer.parseInt(arguments[2]);
        int intervalMs = Integer.parseInt(arguments[3]);
        var clients = new NumberedRecords(arguments[0], partitions, valueBytes, intervalMs, config);
        new Thread(clients::consume).start();
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            if (config.containsKey("transactional.id")) {
                clients.produceInTransactions(producer);
            } else {
                clients.produce(producer);
            }
        }
        System.out.println("finished");
    }

    private static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    private void produce(KafkaProducer<String, String> producer) throws Exception {
        for (int number = 0; System.in.available() == 0; number++) {
            sendToAllPartitions(producer, number);
        }
    }

    private void produceInTransactions(KafkaProducer<String, String> producer) throws Exception {
        producer.initTransactions();
        int number = 0;
        for (int transaction = 1; System.in.available() == 0; transaction++) {
            producer.beginTransaction();
            if (transaction % 3 == 0) {
                sendToAllPartitions(producer, ABORTED_NUMBER);
                // An abort would discard the records that are still in the producer's buffer.
                producer.flush();
                producer.abortTransaction();
                continue;
            }
            for (int index = 0; index < RECORDS_PER_TRANSACTION; index++) {
                sendToAllPartitions(producer, number++);
            }
            producer.commitTransaction();
        }
    }

    private void sendToAllPartitions(KafkaProducer<String, String> producer, int number) throws InterruptedException {
        String value = String.format("%-" + valueBytes + "d", number);
        for (int partition = 0; partition < partitions; partition++) {
            producer.send(new ProducerRecord<>(topic, partition, null, value), (metadata, error) -> {
                if (error != null) {
                    fail(error);
                } else if (number != ABORTED_NUMBER) {
                    System.out.println("acknowledged " + metadata.partition() + " " + number);
                }
            });
        }
        Thread.sleep(intervalMs);
    }

    private void consume() {
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                System.out.println("consumed " + record.partition() + " " + record.value().strip());
            }
        }
    }
}
