import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Arrays;
import java.util.Set;
import java.util.TreeSet;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.retry.RetryForever;
import org.apache.zookeeper.server.util.ConfigUtils;

/**
 * For each connection string on standard input, waits until Curator's ensemble tracker has adopted it. Then writes a
 * znode, and prints what `zkCli.sh config -c` would.
 */
public class CuratorEnsemble {
    public static void main(String[] args) throws Exception {
        try (CuratorFramework client = CuratorFrameworkFactory.newClient(args[0], new RetryForever(100))) {
            client.start();
            BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
            for (String line; (line = input.readLine()) != null; ) {
                while (!servers(client.getZookeeperClient().getCurrentConnectionString()).equals(servers(line))) {
                    Thread.sleep(20);
                }
                client.create().orSetData().forPath("/alive");
                System.out.println(ConfigUtils.getClientConfigStr(new String(client.getConfig().forEnsemble())));
            }
        }
    }

    static Set<String> servers(String connectionString) {
        return new TreeSet<>(Arrays.asList(connectionString.split(",")));
    }
}
