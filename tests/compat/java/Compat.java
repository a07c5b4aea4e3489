import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntConsumer;
import java.util.stream.Collectors;
import org.tikv.common.BytePairWrapper;
import org.tikv.common.ByteWrapper;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiConfiguration.ApiVersion;
import org.tikv.common.TiSession;
import org.tikv.common.exception.RawCASConflictException;
import org.tikv.common.util.BackOffer;
import org.tikv.common.util.ConcreteBackOffer;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;
import org.tikv.txn.TwoPhaseCommitter;

/**
 * Tests TiKV's Java client, unmodified, against a cluster that scripts/compat.sh provides. The
 * argument is the path of harness.py, which describes the environment.
 */
public class Compat {
  /** Bounds each operation and each wait. The client's defaults, from 200 ms, suit idle machines. */
  static final int TIMEOUT_MS = 60_000;

  /** Identifies the server's reason for refusing a long key, whatever its wording. */
  static final String KEY_LIMIT = "8192";

  static final Path LOG = Path.of(System.getenv("COMPAT_WORK"), "java.log");

  /**
   * Warnings that the client causes itself, with TiKV too. Its warm-up takes each region's first
   * replica for the leader, and it logs every compare-and-set that does not match.
   */
  static final List<String> OWN_WARNINGS = List.of("NotLeader Error", "expectedPrevValue=");

  static boolean failed;

  interface Check {
    void run() throws Exception;
  }

  public static void main(String[] arguments) {
    System.setProperty("org.slf4j.simpleLogger.logFile", LOG.toString());
    for (ApiVersion api : ApiVersion.values()) {
      check(api + ": get, put, delete, TTL, compare-and-set", () -> rawCommands(api));
    }
    check("a reader leaves a live transaction alone", Compat::liveTransaction);
    check("no recurring warning in the client's log", Compat::noRecurringWarning);
    // From here on regions split, and the client warns of each route that is outdated.
    check("20 MiB of 2 KiB values in one raw and one transactional scan", Compat::largeScans);
    for (ApiVersion api : ApiVersion.values()) {
      check(api + ": scans of binary keys across regions", () -> binaryKeys(api));
    }
    check("refusals are exceptions", Compat::refusals);
    check("writes while regions split and a store is killed", () -> failover(arguments[0]));
    System.exit(failed ? 1 : 0);
  }

  static void rawCommands(ApiVersion api) throws Exception {
    try (TiSession session = raw(api, true)) {
      RawKVClient client = session.createRawClient();
      ByteString key = bytes("one/key");
      client.put(key, bytes("a"), 3600);
      same("get", client.get(key), Optional.of(bytes("a")));
      same("TTL", client.getKeyTTL(key).map(ttl -> ttl > 3000 && ttl <= 3600), Optional.of(true));
      client.compareAndSet(key, Optional.of(bytes("a")), bytes("b"));
      try {
        client.compareAndSet(key, Optional.of(bytes("a")), bytes("c"));
        throw new AssertionError("a compare-and-set with an old value succeeded");
      } catch (RawCASConflictException expected) {
        same("putIfAbsent", client.putIfAbsent(key, bytes("d")), Optional.of(bytes("b")));
      }
      client.delete(key);
      same("a deleted key", client.get(key), Optional.empty());
    }
  }

  static void binaryKeys(ApiVersion api) throws Exception {
    List<ByteString> keys = new ArrayList<>();
    for (long number = 0; number < 2000; number++) {
      keys.add(ByteString.copyFrom(ByteBuffer.allocate(9).put((byte) 'p').putLong(number).array()));
    }
    try (TiSession session = raw(api, false)) {
      RawKVClient client = session.createRawClient();
      client.batchPut(keys.stream().collect(Collectors.toMap(key -> key, key -> key)));
      for (int at : new int[] {600, 1100, 1500}) {
        split(api == ApiVersion.V1 ? keys.get(at) : encoded(bytes("r\0\0\0").concat(keys.get(at))));
      }
      same("batchGet with old routes", client.batchGet(keys).size(), keys.size());
    }
    // Key 248 is also a valid memcomparable encoding. It is the first key of a new connection.
    try (TiSession session = raw(api, false)) {
      RawKVClient client = session.createRawClient();
      same("scan", keysOf(client.scan(keys.get(248), bytes("q"))), keys.subList(248, 2000));
      same("scanPrefix", keysOf(client.scanPrefix(bytes("p"))), keys);
      client.deleteRange(keys.get(100), bytes("q"));
      same("after deleteRange", keysOf(client.scanPrefix(bytes("p"))), keys.subList(0, 100));
    }
  }

  /** The client asks for 10,240 pairs at a time and never retries with fewer. */
  static void largeScans() throws Exception {
    List<ByteString> keys = new ArrayList<>();
    for (int number = 0; number < 10_000; number++) {
      keys.add(bytes(String.format("large/%05d", number)));
    }
    ByteString value = bytes("v".repeat(2048));
    try (TiSession rawSession = raw(ApiVersion.V1, false);
        TiSession txnSession = txn()) {
      RawKVClient client = rawSession.createRawClient();
      for (int at = 0; at < keys.size(); at += 1000) {
        List<ByteString> batch = keys.subList(at, at + 1000);
        client.batchPut(batch.stream().collect(Collectors.toMap(key -> key, key -> value)));
        commit(txnSession, batch, value);
      }
      same("raw scan", keysOf(client.scan(bytes("large/"), bytes("large0"))), keys);
      long now = txnSession.getTimestamp().getVersion();
      List<KvPair> pairs = txnSession.createKVClient().scan(bytes("large/"), bytes("large0"), now);
      same("transactional scan", keysOf(pairs), keys);
      same("values", pairs.stream().allMatch(pair -> pair.getValue().equals(value)), true);
    }
  }

  /**
   * Reads a secondary key whose lock has expired while the primary lock lives. If stores report a
   * version below 3.0.5, the client rolls such a transaction back.
   */
  static void liveTransaction() throws Exception {
    ByteString primary = bytes("live/primary"), secondary = bytes("live/secondary");
    try (TiSession session = txn()) {
      commit(session, List.of(primary, secondary), bytes("old"));
      long start = session.getTimestamp().getVersion();
      try (TwoPhaseCommitter live = new TwoPhaseCommitter(session, start, 10L * TIMEOUT_MS);
          TwoPhaseCommitter expired = new TwoPhaseCommitter(session, start, 1)) {
        live.prewritePrimaryKey(backOff(), primary.toByteArray(), bytes("new").toByteArray());
        expired.prewriteSecondaryKeys(
            primary.toByteArray(), pairs(List.of(secondary), bytes("new")), TIMEOUT_MS);
        // The reader either reads past the lock or waits for it until its backoff ends.
        try {
          long now = session.getTimestamp().getVersion();
          BackOffer brief = ConcreteBackOffer.newCustomBackOff(1000);
          for (KvPair pair : session.createKVClient().batchGet(brief, List.of(secondary), now)) {
            same("before the commit", pair.getValue(), bytes("old"));
          }
        } catch (RuntimeException stillLocked) {
          // The commit below shows whether the transaction survived.
        }
        live.commitPrimaryKey(backOff(), primary.toByteArray(), session.getTimestamp().getVersion());
      }
      same("after the commit", session.createSnapshot().get(secondary), bytes("new"));
    }
  }

  static void noRecurringWarning() throws Exception {
    List<String> lines = Files.readAllLines(LOG);
    same("the log is in use", lines.stream().anyMatch(line -> line.contains("] INFO ")), true);
    Map<String, Integer> recurring = new HashMap<>();
    for (String line : lines) {
      boolean warns = line.contains("] WARN ") || line.contains("] ERROR ");
      if (warns && OWN_WARNINGS.stream().noneMatch(line::contains)) {
        recurring.merge(line.substring(line.indexOf(']')).replaceAll("\\d+", "0"), 1, Integer::sum);
      }
    }
    recurring.values().removeIf(count -> count == 1);
    same("recurring warnings", recurring, Map.of());
  }

  static void refusals() throws Exception {
    try (TiSession session = raw(ApiVersion.V1, false)) {
      ByteString key = bytes("refused/key"), tooLong = bytes("refused/" + "k".repeat(9000));
      session.createRawClient().put(key, key);
      // The client retries a refused write until its timeout.
      session.getConf().setRawKVWriteTimeoutInMS(3000);
      session.getConf().setRawKVBatchWriteTimeoutInMS(3000);
      RawKVClient client = session.createRawClient();
      refused("put", () -> client.put(tooLong, key));
      refused("batchPut", () -> client.batchPut(Map.of(tooLong, key)));
      // The client sorts the list in place.
      refused("batchGet", () -> client.batchGet(new ArrayList<>(List.of(tooLong, key))));
    }
  }

  static void failover(String harness) throws Exception {
    try (TiSession rawSession = raw(ApiVersion.V1, false);
        TiSession txnSession = txn()) {
      RawKVClient client = rawSession.createRawClient();
      Writer raw = new Writer(n -> client.put(loadKey(n % 4, n), bytes("" + n)));
      Writer txn =
          new Writer(n -> commit(txnSession, List.of(loadKey(0, n), loadKey(3, n)), bytes("" + n)));
      Check progress =
          () -> {
            raw.progress();
            txn.progress();
          };
      progress.run();
      split(bytes("load/1"));
      txnSession.splitRegionAndScatter(List.of(bytes("load/2").toByteArray()));
      same(
          "the start of the new region",
          txnSession.getPDClient().getRegionByKey(backOff(), bytes("load/2")).first.getStartKey(),
          bytes("load/2"));
      progress.run();
      run("python3", harness, hex(loadKey(0, 0), ""), hex(encoded(loadKey(0, 0)), ""));
      progress.run();

      Map<ByteString, ByteString> rawWritten = new HashMap<>(), txnWritten = new HashMap<>();
      for (int n = raw.stop() - 1; n >= 0; n--) {
        rawWritten.put(loadKey(n % 4, n), bytes("" + n));
      }
      for (int n = txn.stop() - 1; n >= 0; n--) {
        txnWritten.put(loadKey(0, n), bytes("" + n));
        txnWritten.put(loadKey(3, n), bytes("" + n));
      }
      same("raw keys", mapOf(client.scanPrefix(bytes("load/"))), rawWritten);
      long now = txnSession.getTimestamp().getVersion();
      List<KvPair> pairs = txnSession.createKVClient().scan(bytes("load/"), bytes("load0"), now);
      same("transactional keys", mapOf(pairs), txnWritten);
    }
  }

  /** Performs the writes 0, 1, 2 and so on in a thread. Each must succeed. */
  static class Writer {
    final AtomicInteger count = new AtomicInteger();
    final AtomicBoolean stopped = new AtomicBoolean();
    final CompletableFuture<Void> thread;

    Writer(IntConsumer write) {
      Runnable loop =
          () -> {
            for (; !stopped.get(); count.incrementAndGet()) {
              write.accept(count.get());
            }
          };
      thread = CompletableFuture.runAsync(loop, task -> new Thread(task).start());
    }

    /** Waits for 50 more writes. */
    void progress() throws Exception {
      long deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(2 * TIMEOUT_MS);
      for (int goal = count.get() + 50; count.get() < goal; Thread.sleep(20)) {
        thread.getNow(null);
        same("progress before the deadline", System.nanoTime() < deadline, true);
      }
    }

    /** Returns the number of writes. */
    int stop() throws Exception {
      stopped.set(true);
      thread.get();
      return count.get();
    }
  }

  static ByteString loadKey(int group, int number) {
    return bytes(String.format("load/%d/%06d", group, number));
  }

  /** Writes one value to all keys in a transaction. */
  static void commit(TiSession session, List<ByteString> keys, ByteString value) {
    byte[] primary = keys.get(0).toByteArray();
    List<ByteString> others = keys.subList(1, keys.size());
    long start = session.getTimestamp().getVersion();
    try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, start)) {
      committer.prewritePrimaryKey(backOff(), primary, value.toByteArray());
      committer.prewriteSecondaryKeys(primary, pairs(others, value), TIMEOUT_MS);
      long commit = session.getTimestamp().getVersion();
      committer.commitPrimaryKey(backOff(), primary, commit);
      committer.commitSecondaryKeys(
          others.stream().map(key -> new ByteWrapper(key.toByteArray())).iterator(),
          commit,
          TIMEOUT_MS);
    } catch (Exception error) {
      throw new IllegalStateException(error);
    }
  }

  static Iterator<BytePairWrapper> pairs(List<ByteString> keys, ByteString value) {
    return keys.stream()
        .map(key -> new BytePairWrapper(key.toByteArray(), value.toByteArray()))
        .iterator();
  }

  static TiSession raw(ApiVersion api, boolean atomic) {
    TiConfiguration conf = TiConfiguration.createRawDefault(System.getenv("COMPAT_ENDPOINTS"));
    conf.setApiVersion(api).setEnableAtomicForCAS(atomic);
    return connect(conf);
  }

  static TiSession txn() {
    return connect(TiConfiguration.createDefault(System.getenv("COMPAT_ENDPOINTS")));
  }

  static TiSession connect(TiConfiguration conf) {
    conf.setTimeout(TIMEOUT_MS).setForwardTimeout(TIMEOUT_MS).setScanTimeout(TIMEOUT_MS);
    conf.setWarmUpTimeout(TIMEOUT_MS).setGrpcHealthCheckTimeout(TIMEOUT_MS);
    conf.setRawKVDefaultBackoffInMS(TIMEOUT_MS);
    conf.setRawKVReadTimeoutInMS(TIMEOUT_MS);
    conf.setRawKVWriteTimeoutInMS(TIMEOUT_MS);
    conf.setRawKVBatchReadTimeoutInMS(TIMEOUT_MS);
    conf.setRawKVBatchWriteTimeoutInMS(TIMEOUT_MS);
    conf.setRawKVScanTimeoutInMS(TIMEOUT_MS);
    return TiSession.create(conf);
  }

  static BackOffer backOff() {
    return ConcreteBackOffer.newCustomBackOff(TIMEOUT_MS);
  }

  /** Returns the memcomparable form of a key. */
  static ByteString encoded(ByteString key) {
    var output = new org.tikv.common.codec.CodecDataOutput();
    org.tikv.common.codec.Codec.BytesCodec.writeBytes(output, key.toByteArray());
    return output.toByteString();
  }

  static void split(ByteString key) throws Exception {
    run(System.getenv("QUORATE"), "region", "split", "--timeout", "120", hex(key, "\\x"));
  }

  static String hex(ByteString key, String prefix) {
    StringBuilder text = new StringBuilder();
    key.forEach(b -> text.append(prefix).append(String.format("%02x", b)));
    return text.toString();
  }

  static void run(String... command) throws Exception {
    Process process = new ProcessBuilder(command).redirectErrorStream(true).start();
    String output = new String(process.getInputStream().readAllBytes());
    same(String.join(" ", command) + ": " + output, process.waitFor(), 0);
  }

  static ByteString bytes(String text) {
    return ByteString.copyFromUtf8(text);
  }

  static List<ByteString> keysOf(List<KvPair> pairs) {
    return pairs.stream().map(KvPair::getKey).collect(Collectors.toList());
  }

  static Map<ByteString, ByteString> mapOf(List<KvPair> pairs) {
    return pairs.stream().collect(Collectors.toMap(KvPair::getKey, KvPair::getValue));
  }

  static void refused(String what, Check action) {
    try {
      action.run();
    } catch (Exception error) {
      for (Throwable cause = error; cause != null; cause = cause.getCause()) {
        if (String.valueOf(cause.getMessage()).contains(KEY_LIMIT)) {
          return;
        }
      }
      throw new AssertionError(what + " failed without the server's reason", error);
    }
    throw new AssertionError(what + " was not refused");
  }

  static void same(String what, Object got, Object wanted) {
    if (!Objects.equals(got, wanted)) {
      throw new AssertionError(what + ": got " + brief(got) + ", wanted " + brief(wanted));
    }
  }

  static String brief(Object value) {
    String size = value instanceof List ? ((List<?>) value).size() + " items " : "";
    return String.format("%s%.600s", size, value);
  }

  static void check(String name, Check check) {
    try {
      check.run();
      System.out.println("ok: " + name);
    } catch (Exception | AssertionError error) {
      failed = true;
      System.out.println("FAILED: " + name);
      error.printStackTrace(System.out);
    }
  }
}
