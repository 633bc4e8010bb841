package io.ticketing.client;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Release;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Queue;
import java.util.TreeMap;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * An in-memory server for unit tests, with FIFO queues, rising tokens, leases, all modes, key sets
 * and dismissal. It is thread-safe, opens no socket and needs no cleanup.
 *
 * <p>Tokens follow the wall clock, and all fakes have one domain. So a later fake, in any process,
 * passes the fences that this one leaves in a database.
 *
 * <pre>{@code
 * var fake = new FakeServer();
 * var shop = new Shop(fake.client());
 * fake.failNext(new NotAcquiredException(Outcome.HELD));
 * }</pre>
 */
public final class FakeServer {
  private static final String DOMAIN = "single:" + Topology.UNKNOWN.clusterId();
  private static final long POSITION_INTERVAL_NS = 1_000 * Limits.NS_PER_MS;
  private static final AtomicLong LAST_TOKEN = new AtomicLong();

  private final ReentrantLock lock = new ReentrantLock();
  private final Map<String, KeyState> table = new HashMap<>();
  private final Queue<TicketingException> failures = new ArrayDeque<>();
  private final Map<String, Lasting> dismissals = new HashMap<>();

  /** Creates a server without locks. */
  public FakeServer() {}

  /** Returns a new client. All clients of this server compete for the same locks. */
  public TicketingClient client() {
    return client(null);
  }

  /** Returns a new client with a {@linkplain ClientBuilder#onEvent hook}. */
  public TicketingClient client(Consumer<? super Event> onEvent) {
    return new TicketingClient(new FakeBackend(onEvent));
  }

  /** Makes the next valid acquire throw {@code error}. Several calls apply in order. */
  public void failNext(TicketingException error) {
    locked(() -> failures.add(error));
  }

  /** Ends every hold of {@code key}, as if an operator had released it. Key sets end as a whole. */
  public void lose(String key) {
    locked(() -> remove(granted(key).toList()));
  }

  /** The Unix time in microseconds, or more if this process has issued that already. */
  private static long nextToken() {
    long nowUs = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
    return LAST_TOKEN.updateAndGet(last -> Math.max(last + 1, nowUs));
  }

  private void locked(Runnable action) {
    lock.lock();
    try {
      action.run();
    } finally {
      lock.unlock();
    }
  }

  private Stream<Owner> granted(String key) {
    return table.getOrDefault(key, new KeyState()).holders.keySet().stream()
        .filter(owner -> owner.call.grant != null);
  }

  /**
   * Reserves keys in ascending order, until the owner has to wait or has them all. Returns false if
   * the owner was dismissed and must be removed.
   */
  private boolean advance(Owner owner) {
    Acquire call = owner.call;
    while (owner.reserved < call.keys.names().size()) {
      Lasting lasting = dismissals.get(owner.nextKey());
      if (lasting != null && call.options.isDismissible && Driver.now() < lasting.until) {
        end(call, new DismissedException(owner.nextKey(), lasting.reason));
        return false;
      }
      KeyState state = table.computeIfAbsent(owner.nextKey(), key -> new KeyState());
      if (!state.waiters.isEmpty() || !state.tryReserve(owner)) {
        enqueue(owner, state);
        return true;
      }
    }
    long leaseNs = call.options.lease.toNanos();
    call.grant = new Call.Grant(nextToken(), DOMAIN, Driver.now() + leaseNs);
    setTimer(owner, leaseNs, () -> remove(List.of(owner)));
    owner.backend.unclaimed.add(call);
    end(call, null);
    return true;
  }

  private void enqueue(Owner owner, KeyState state) {
    long waitNs = owner.call.options.maxWait.toNanos();
    if (waitNs == 0) {
      fail(owner, new NotAcquiredException(Outcome.HELD));
      return;
    }
    state.waiters.add(owner);
    state.firstWaitAt = Math.min(state.firstWaitAt, Driver.now());
    if (owner.timer == null) {
      setTimer(owner, waitNs, () -> fail(owner, new NotAcquiredException(Outcome.TIMED_OUT)));
      reportPosition(owner, -1);
    }
  }

  /** Calls the callback if the owner has moved, and repeats that for as long as it waits. */
  private void reportPosition(Owner owner, int lastAhead) {
    if (owner.call.options.onQueued == null || owner.call.ended.isDone()) {
      return;
    }
    QueuePosition position = table.get(owner.nextKey()).position(owner);
    if (position.ahead() != lastAhead) {
      owner.call.onQueued.accept(position);
    }
    owner.backend.workers.schedule(
        POSITION_INTERVAL_NS, () -> locked(() -> reportPosition(owner, position.ahead())));
  }

  private void setTimer(Owner owner, long delayNs, Runnable action) {
    owner.cancelTimer();
    owner.timer = owner.backend.workers.schedule(delayNs, () -> locked(action));
  }

  private void fail(Owner owner, TicketingException error) {
    if (!owner.call.ended.isDone()) {
      end(owner.call, error);
      remove(List.of(owner));
    }
  }

  private void remove(List<Owner> owners) {
    while (!owners.isEmpty()) {
      owners = removeAndAdmit(owners);
    }
  }

  /**
   * Removes all the owners before it admits any waiter. Returns the sets that reached a dismissed
   * key.
   */
  private List<Owner> removeAndAdmit(List<Owner> owners) {
    var dismissed = new ArrayList<Owner>();
    var changed = new TreeMap<String, KeyState>();
    for (Owner owner : owners) {
      owner.cancelTimer();
      owner.backend.owners.remove(owner.call);
      for (String key : owner.call.keys.names()) {
        KeyState state = table.get(key);
        if (state != null && (state.holders.remove(owner) != null || state.waiters.remove(owner))) {
          changed.put(key, state);
        }
      }
    }
    changed.forEach(
        (key, state) -> {
          while (!state.waiters.isEmpty() && state.tryReserve(state.waiters.peek())) {
            Owner head = state.waiters.remove();
            state.grants++;
            if (!advance(head)) {
              dismissed.add(head);
            }
          }
          if (state.holders.isEmpty()) {
            table.remove(key);
          }
        });
    return dismissed;
  }

  private void applyRelease(Release call) {
    var keys = call.keys.names();
    Owner holder =
        keys.stream()
            .flatMap(this::granted)
            .filter(owner -> owner.call.grant.token() == call.token)
            .findAny()
            .orElse(null);
    // The lease may have ended just before its timer runs.
    call.wasCurrent = holder != null && Driver.now() < holder.call.grant.validUntil();
    if (!call.wasCurrent) {
      end(call, null);
    } else if (!holder.call.keys.names().equals(keys)) {
      end(call, Reply.rejection(Reply.ERROR_OTHER_KEYS));
    } else {
      end(call, null);
      var leaving = new ArrayList<>(List.of(holder));
      for (int i = 0; call.dismissal != null && i < keys.size(); i++) {
        if ((call.dismissal.mask() & 1 << i) != 0) {
          leaving.addAll(dismiss(keys.get(i), call.dismissal));
        }
      }
      remove(leaving);
    }
  }

  private List<Owner> dismiss(String key, Dismissal dismissal) {
    Lasting earlier = dismissals.remove(key);
    String reason = dismissal.reason();
    if (reason.isEmpty()) {
      return List.of();
    }
    long until = Driver.now() + dismissal.durationMs() * Limits.NS_PER_MS;
    dismissals.put(
        key, new Lasting(earlier == null ? until : Math.max(until, earlier.until), reason));
    var dismissed =
        table.get(key).waiters.stream().filter(owner -> owner.call.options.isDismissible).toList();
    dismissed.forEach(owner -> end(owner.call, new DismissedException(key, reason)));
    return dismissed;
  }

  private static void end(Call call, TicketingException error) {
    call.error = error;
    call.ended.complete(null);
  }

  private record Lasting(long until, String reason) {}

  /** An acquire, from its arrival until it fails or its lock ends. */
  private static final class Owner {
    final FakeBackend backend;
    final Acquire call;
    int reserved;
    Future<?> timer;

    Owner(FakeBackend backend, Acquire call) {
      this.backend = backend;
      this.call = call;
    }

    String nextKey() {
      return call.keys.names().get(reserved);
    }

    void cancelTimer() {
      if (timer != null) {
        timer.cancel(false);
      }
    }
  }

  private static final class KeyState {
    final Map<Owner, Mode> holders = new HashMap<>();
    final Queue<Owner> waiters = new ArrayDeque<>();
    long firstWaitAt = Limits.NEVER;

    /** The number of grants to waiters. */
    int grants;

    QueuePosition position(Owner owner) {
      int ahead = List.copyOf(waiters).indexOf(owner);
      var wait =
          grants == 0
              ? null
              : Duration.ofNanos((Driver.now() - firstWaitAt) / grants * (ahead + 1));
      return new QueuePosition(ahead, Optional.ofNullable(wait));
    }

    boolean tryReserve(Owner owner) {
      Mode mode = owner.call.keys.modes().get(owner.reserved);
      if (!allowsAnother(mode) || !holders.values().stream().allMatch(this::allowsAnother)) {
        return false;
      }
      holders.put(owner, mode);
      owner.reserved++;
      return true;
    }

    private boolean allowsAnother(Mode mode) {
      return mode == Mode.SHARED || holders.size() < mode.maxHolders;
    }
  }

  private final class FakeBackend extends Backend {
    final Map<Acquire, Owner> owners = new HashMap<>();
    private volatile boolean isClosed;

    FakeBackend(Consumer<? super Event> hook) {
      super(Workers::newThread, hook);
    }

    @Override
    void acquire(Acquire call) {
      locked(
          () -> {
            var error = isClosed ? new NotAcquiredException(Outcome.CLOSED) : failures.poll();
            if (error != null) {
              end(call, error);
            } else if (!advance(owners.computeIfAbsent(call, key -> new Owner(this, call)))) {
              remove(List.of(owners.get(call)));
            }
          });
    }

    @Override
    void abandon(Acquire call) {
      locked(
          () -> {
            if ((unclaimed.remove(call) || call.ended.complete(null)) && owners.containsKey(call)) {
              remove(List.of(owners.get(call)));
            }
          });
    }

    @Override
    void release(Release call) {
      if (isClosed) {
        end(call, new UnconfirmedReleaseException(CLOSED));
        reporter.warn(call.keys + ": " + call.error.getMessage(), null);
      } else {
        locked(() -> applyRelease(call));
      }
    }

    @Override
    void awaitReady(long timeoutNs) {
      if (isClosed) {
        throw new NotAcquiredException(Outcome.CLOSED);
      }
    }

    @Override
    Optional<String> domain() {
      return Optional.of(DOMAIN);
    }

    @Override
    void close() {
      locked(
          () -> {
            isClosed = true;
            var waiting =
                owners.values().stream().filter(owner -> owner.call.grant == null).toList();
            waiting.forEach(owner -> end(owner.call, new IndeterminateException(CLOSED)));
            remove(waiting);
            unclaimed.forEach(this::abandon);
          });
    }
  }
}
