import java.nio.file.Files;
import java.nio.file.Path;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.apache.flink.core.execution.JobClient;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.api.TableResult;

/**
 * Runs a Flink SQL script, whose last statement is an INSERT, in an embedded cluster. When standard input is closed,
 * the job stops with a savepoint.
 *
 * <p>Usage: {@code FlinkSqlJob SCRIPT SAVEPOINT_DIR}
 */
public class FlinkSqlJob {
    /** Flink's SQL client handles SET itself, so a table environment does not accept that statement. */
    private static final Pattern SET = Pattern.compile("SET '(.*)' = '(.*)'");

    public static void main(String[] args) throws Exception {
        TableEnvironment tables = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
        TableResult result = null;
        for (String statement : Files.readString(Path.of(args[0])).strip().split(";")) {
            Matcher set = SET.matcher(statement.strip());
            if (set.matches()) {
                tables.getConfig().set(set.group(1), set.group(2));
            } else {
                result = tables.executeSql(statement);
            }
        }
        JobClient job = result.getJobClient().orElseThrow();
        System.in.readAllBytes();
        job.stopWithSavepoint(false, args[1], SavepointFormatType.CANONICAL).get();
        System.exit(0);
    }
}
