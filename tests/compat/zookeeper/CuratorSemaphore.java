import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.locks.Lease;
import org.apache.curator.retry.RetryNTimes;

/**
 * Holds a lease of a Curator semaphore until standard input ends. The arguments are SERVER PATH LIMIT OWNER FILE.
 * The program creates FILE once it has connected.
 */
public class CuratorSemaphore {
    public static void main(String[] arguments) throws Exception {
        try (CuratorFramework client = CuratorFrameworkFactory.builder()
                .connectString(arguments[0])
                .retryPolicy(new RetryNTimes(10, 100))
                .defaultData(arguments[3].getBytes(StandardCharsets.UTF_8))
                .build()) {
            client.start();
            client.blockUntilConnected();
            Files.createFile(Path.of(arguments[4]));
            int limit = Integer.parseInt(arguments[2]);
            try (Lease lease = new InterProcessSemaphoreV2(client, arguments[1], limit).acquire()) {
                System.in.readAllBytes();
            }
        }
    }
}
