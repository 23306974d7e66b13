import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.common.utils.internals.Exit;

/**
 * Runs the main methods of Apache Kafka's command-line tools in one JVM, one after the other.
 *
 * <p>The only argument is a directory. For each class name on standard input, the server reads the files "args" (one
 * argument per line) and "stdin" from that directory, runs the tool, writes the files "stdout" and "stderr", and prints
 * the tool's exit code. See integration/support/java_tools.py.
 */
public final class KafkaToolServer {
    /** Unwinds the stack of a tool that calls Exit.exit. */
    private static final class ToolExit extends Error {}

    public static void main(String[] arguments) throws Exception {
        Path directory = Path.of(arguments[0]);
        BufferedReader requests = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        PrintStream responses = System.out;

        // Scala and Log4j keep the streams that they see first, so the buffers are reset instead of replaced.
        ByteArrayOutputStream stdout = new ByteArrayOutputStream();
        ByteArrayOutputStream stderr = new ByteArrayOutputStream();
        System.setOut(new PrintStream(stdout, true, StandardCharsets.UTF_8));
        System.setErr(new PrintStream(stderr, true, StandardCharsets.UTF_8));

        for (String tool = requests.readLine(); tool != null; tool = requests.readLine()) {
            stdout.reset();
            stderr.reset();
            int exitCode;
            try (InputStream stdin = Files.newInputStream(directory.resolve("stdin"))) {
                System.setIn(stdin);
                exitCode = run(tool, Files.readAllLines(directory.resolve("args")).toArray(new String[0]));
            }
            Files.write(directory.resolve("stdout"), stdout.toByteArray());
            Files.write(directory.resolve("stderr"), stderr.toByteArray());
            responses.println(exitCode);
            responses.flush();
        }
        Runtime.getRuntime().halt(0);
    }

    /** Runs a tool and then its shutdown hooks, which flush and close its clients. Returns the exit code. */
    private static int run(String tool, String[] args) {
        AtomicReference<Integer> exitCode = new AtomicReference<>();
        List<Runnable> shutdownHooks = new CopyOnWriteArrayList<>();
        // The first exit code counts, because a tool can catch ToolExit and then exit again.
        Exit.Procedure exit = (code, message) -> {
            exitCode.compareAndSet(null, code);
            throw new ToolExit();
        };
        Exit.setExitProcedure(exit);
        Exit.setHaltProcedure(exit);
        Exit.setShutdownHookAdder((name, hook) -> shutdownHooks.add(hook));
        try {
            Class.forName(tool).getMethod("main", String[].class).invoke(null, (Object) args);
        } catch (ReflectiveOperationException error) {
            Throwable cause = error instanceof InvocationTargetException ? error.getCause() : error;
            if (exitCode.compareAndSet(null, 1)) {
                cause.printStackTrace();
            }
        }
        shutdownHooks.forEach(Runnable::run);
        exitCode.compareAndSet(null, 0);
        return exitCode.get();
    }
}
