import java.util.Map;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ShareKafkaListenerContainerFactory;
import org.springframework.kafka.core.DefaultShareConsumerFactory;

/**
 * A Spring application whose share listener prints each job of the topic "spring", and fails on job 7.
 *
 * <p>The argument is the bootstrap address. See test_share_groups.py.
 */
@EnableKafka
public class SpringWorker {
    private static String bootstrap;

    @Bean
    public ShareKafkaListenerContainerFactory<String, String> workers() {
        Map<String, Object> config = Map.of("bootstrap.servers", bootstrap);
        return new ShareKafkaListenerContainerFactory<>(
                new DefaultShareConsumerFactory<>(config, StringDeserializer::new, StringDeserializer::new, true));
    }

    @KafkaListener(topics = "spring", groupId = "spring", containerFactory = "workers", concurrency = "3")
    public void onJob(String job) {
        System.out.println("received job " + job);
        if (job.equals("7")) {
            throw new IllegalArgumentException("this job always fails");
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        bootstrap = arguments[0];
        new AnnotationConfigApplicationContext(SpringWorker.class);
        Thread.currentThread().join();
    }
}
