import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicLong;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.cache.PathChildrenCache;
import org.apache.curator.framework.recipes.cache.TreeCache;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.shared.SharedCount;
import org.apache.curator.retry.RetryNTimes;

/** Runs Apache Curator recipes with one client per server argument, and prints the result of each recipe. */
public class CuratorRecipes {
    static final List<CuratorFramework> clients = new ArrayList<>();
    static final ExecutorService threads = Executors.newCachedThreadPool();

    interface ClientTask {
        Object run(CuratorFramework client) throws Exception;
    }

    public static void main(String[] servers) {
        try {
            for (String server : servers) {
                CuratorFramework client = CuratorFrameworkFactory.newClient(server, new RetryNTimes(10, 100));
                client.start();
                clients.add(client);
            }
            report("lock", CuratorRecipes::lock);
            report("leader latch", CuratorRecipes::leaderLatch);
            report("shared count", CuratorRecipes::sharedCount);
            report("atomic long", CuratorRecipes::atomicLong);
            report("caches", CuratorRecipes::caches);
            clients.forEach(CuratorFramework::close);
            System.exit(0);
        } catch (Throwable error) {
            error.printStackTrace();
            System.exit(1); // Otherwise the client threads would keep the JVM alive.
        }
    }

    /** Each client increments a counter that is protected only by the lock. */
    static Integer lock() throws Exception {
        clients.get(0).create().creatingParentContainersIfNeeded().forPath("/plain/number", "0".getBytes());
        runOnAllClients(client -> {
            InterProcessMutex lock = new InterProcessMutex(client, "/locks/number");
            for (int round = 0; round < 5; round++) {
                lock.acquire();
                client.sync().forPath("/plain/number");
                int number = Integer.parseInt(new String(client.getData().forPath("/plain/number")));
                client.setData().forPath("/plain/number", Integer.toString(number + 1).getBytes());
                lock.release();
            }
            return null;
        });
        clients.get(0).sync().forPath("/plain/number"); // This client's server may not have the last write yet.
        return Integer.parseInt(new String(clients.get(0).getData().forPath("/plain/number")));
    }

    /** Exactly one client is leader at a time. When it leaves, another takes over. */
    static Integer leaderLatch() throws Exception {
        List<LeaderLatch> latches = new ArrayList<>();
        for (CuratorFramework client : clients) {
            latches.add(new LeaderLatch(client, "/leaders/service"));
            latches.get(latches.size() - 1).start();
        }
        int leaderCount = 0;
        while (!latches.isEmpty()) {
            waitUntil(() -> latches.stream().anyMatch(LeaderLatch::hasLeadership));
            List<LeaderLatch> leading = latches.stream().filter(LeaderLatch::hasLeadership).toList();
            if (leading.size() != 1) {
                throw new AssertionError(leading.size() + " simultaneous leaders");
            }
            leading.get(0).close();
            latches.remove(leading.get(0));
            leaderCount++;
        }
        return leaderCount;
    }

    /** A value set by one client becomes visible to all others. */
    static Integer sharedCount() throws Exception {
        List<SharedCount> counts = new ArrayList<>();
        for (CuratorFramework client : clients) {
            counts.add(new SharedCount(client, "/counts/shared", 0));
            counts.get(counts.size() - 1).start();
        }
        counts.get(0).setCount(7);
        for (SharedCount count : counts) {
            waitUntil(() -> count.getCount() == 7);
            count.close();
        }
        return 7;
    }

    static Long atomicLong() throws Exception {
        runOnAllClients(client -> {
            DistributedAtomicLong number = new DistributedAtomicLong(client, "/counts/atomic", new RetryNTimes(1000, 2));
            for (int round = 0; round < 5; round++) {
                waitUntil(() -> number.increment().succeeded());
            }
            return null;
        });
        clients.get(0).sync().forPath("/counts/atomic"); // This client's server may not have the last write yet.
        return new DistributedAtomicLong(clients.get(0), "/counts/atomic", new RetryNTimes(10, 10)).get().postValue();
    }

    /** Each cache type tracks another client's creates, updates and deletes. */
    static Integer caches() throws Exception {
        CuratorFramework writer = clients.get(0);
        CuratorFramework reader = clients.get(clients.size() - 1);
        writer.create().creatingParentContainersIfNeeded().forPath("/cached/old", "old".getBytes());
        reader.sync().forPath("/cached");
        try (PathChildrenCache children = new PathChildrenCache(reader, "/cached", true);
                TreeCache tree = new TreeCache(reader, "/cached");
                CuratorCache curatorCache = CuratorCache.build(reader, "/cached")) {
            children.start();
            tree.start();
            curatorCache.start();
            List<Callable<byte[]>> readers = List.of(
                    () -> children.getCurrentData("/cached/new").getData(),
                    () -> tree.getCurrentData("/cached/new").getData(),
                    () -> curatorCache.get("/cached/new").get().getData());
            writer.create().forPath("/cached/new", "first".getBytes());
            for (Callable<byte[]> read : readers) {
                waitUntil(() -> new String(read.call()).equals("first"));
            }
            writer.setData().forPath("/cached/new", "second".getBytes());
            for (Callable<byte[]> read : readers) {
                waitUntil(() -> new String(read.call()).equals("second"));
            }
            writer.delete().forPath("/cached/new");
            waitUntil(() -> children.getCurrentData("/cached/new") == null);
            waitUntil(() -> tree.getCurrentData("/cached/new") == null);
            waitUntil(() -> curatorCache.get("/cached/new").isEmpty());
            return children.getCurrentData().size();
        }
    }

    static void runOnAllClients(ClientTask task) throws Exception {
        List<Future<?>> running = new ArrayList<>();
        for (CuratorFramework client : clients) {
            running.add(threads.submit(() -> task.run(client)));
        }
        for (Future<?> future : running) {
            future.get();
        }
    }

    /** Waits until the condition holds. A missing cache entry counts as false. */
    static void waitUntil(Callable<Boolean> condition) throws Exception {
        long deadline = System.nanoTime() + 30_000_000_000L;
        while (true) {
            try {
                if (condition.call()) {
                    return;
                }
            } catch (NullPointerException | java.util.NoSuchElementException notCached) {
                // Retry after the sleep below.
            }
            if (System.nanoTime() > deadline) {
                throw new AssertionError("condition not met within 30 s");
            }
            Thread.sleep(5);
        }
    }

    static void report(String name, Callable<?> recipe) throws Exception {
        System.out.println(name + ": " + recipe.call());
    }
}
