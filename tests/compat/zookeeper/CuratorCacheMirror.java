import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.stream.Collectors;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.retry.RetryForever;

/**
 * Mirrors /cached in a CuratorCache. The arguments are the servers and the digest credentials. For each input line, it
 * prints the session ID, and PATH=DATA for each cached znode.
 */
public class CuratorCacheMirror {
    public static void main(String[] arguments) throws Exception {
        CuratorFramework client = CuratorFrameworkFactory.builder()
                .connectString(arguments[0])
                .authorization("digest", arguments[1].getBytes())
                .retryPolicy(new RetryForever(100))
                .build();
        client.start();
        client.blockUntilConnected();
        CuratorCache cache = CuratorCache.build(client, "/cached");
        cache.start();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        while (input.readLine() != null) {
            String znodes = cache.stream()
                    .map(znode -> znode.getPath() + "=" + new String(znode.getData()))
                    .collect(Collectors.joining(" "));
            System.out.println(client.getZookeeperClient().getZooKeeper().getSessionId() + " " + znodes);
        }
        System.exit(0);
    }
}
