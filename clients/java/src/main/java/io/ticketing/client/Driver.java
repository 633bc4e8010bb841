package io.ticketing.client;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Release;
import io.ticketing.client.Link.State;
import java.io.EOFException;
import java.io.IOException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.LockSupport;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * Runs the core with a timer thread, and a reader and a writer thread per connection.
 *
 * <p>Callers never touch a socket, so an interrupt cannot close one. No thread blocks while it
 * holds the lock, and no monitors are used, because they pin virtual threads before Java 24.
 */
final class Driver extends Backend {
  private static final long EPOCH = System.nanoTime();

  private final Core core;
  private final ReentrantLock lock = new ReentrantLock();
  private final Condition changed = lock.newCondition();
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();
  private final Map<Link, Connection> connections = new HashMap<>();
  private final Thread timer = workers.named("timer", this::runTimer);
  private volatile long timerAt = now();

  Driver(Settings settings, ThreadFactory threads, Consumer<? super Event> hook) {
    super(threads, hook);
    byte[] clientId = new byte[16];
    new SecureRandom().nextBytes(clientId);
    core = new Core(settings, clientId, reporter, unclaimed);
    var watchdog = workers.repeat(Limits.WATCHDOG_NS, this::supervise);
    try {
      timer.start();
    } catch (OutOfMemoryError e) {
      watchdog.cancel(false);
      throw e;
    }
    workers.reserve(Limits.WORKERS_RESERVE);
    stopped.thenRun(
        () -> {
          watchdog.cancel(false);
          workers.reserve(0);
          LockSupport.unpark(timer);
        });
  }

  /** Returns monotonic nanoseconds. They start at zero, so they can be compared directly. */
  static long now() {
    return System.nanoTime() - EPOCH;
  }

  @Override
  void acquire(Acquire call) {
    update(() -> core.acquire(call));
  }

  @Override
  void abandon(Acquire call) {
    update(() -> core.abandon(call));
  }

  @Override
  void release(Release call) {
    update(() -> core.release(call));
  }

  @Override
  Optional<String> domain() {
    if (core.router.isCluster) {
      return Optional.of(core.settings.domain(Topology.UNKNOWN));
    }
    return read(
        () ->
            Optional.ofNullable(core.router.route())
                .map(link -> core.settings.domain(link.topology)));
  }

  @Override
  String explain(String message) {
    return read(() -> core.explain(message));
  }

  @Override
  void awaitReady(long timeoutNs) throws InterruptedException {
    lock.lock();
    try {
      while (core.isClosed || core.router.route() == null) {
        if (timeoutNs <= 0 || core.isClosed || core.router.isRefused()) {
          throw core.unavailable();
        }
        timeoutNs = changed.awaitNanos(timeoutNs);
      }
    } finally {
      lock.unlock();
    }
  }

  @Override
  void close() {
    update(core::close);
    await(stopped);
  }

  @Override
  void supervise() {
    try {
      workers.repair();
      update(this::reapConnections);
      if (timerAt <= now()) {
        update(this::handleTimeout);
      }
    } catch (Throwable e) {
      survive(e);
    }
  }

  private <T> T read(Supplier<T> query) {
    lock.lock();
    try {
      return query.get();
    } finally {
      lock.unlock();
    }
  }

  /** Applies an input to the core, then acts on its outputs. */
  private void update(Runnable input) {
    var actions = new ArrayList<Runnable>();
    lock.lock();
    try {
      core.now = now();
      input.run();
      reconcile(actions);
      long next = Math.max(core.nextTimeout(), core.now);
      if (next < timerAt) {
        timerAt = next;
        LockSupport.unpark(timer);
      }
      changed.signalAll();
    } finally {
      lock.unlock();
      actions.forEach(Runnable::run);
    }
  }

  /** Closes, wakes and opens connections, according to the links' states. */
  private void reconcile(List<Runnable> actions) {
    for (var open = connections.values().iterator(); open.hasNext(); ) {
      Connection connection = open.next();
      if (connection.link.state == State.DOWN) {
        actions.add(connection::close);
        connection.isOpen = false;
        open.remove();
      } else if (!connection.isWriteDue && core.wantsTransmit(connection.link)) {
        actions.add(connection.writes::release);
        connection.isWriteDue = true;
      }
    }
    for (Link link : core.router.links) {
      if (link.state == State.CONNECTING && !connections.containsKey(link)) {
        actions.add(connections.computeIfAbsent(link, Connection::new)::start);
      }
    }
    if (core.isStopped) {
      actions.add(() -> stopped.complete(null));
    }
  }

  private void handleTimeout() {
    if (core.now - timerAt >= Limits.PAUSE_NS) {
      core.paused(core.now - timerAt);
    }
    for (Connection connection : connections.values()) {
      connection.link.checkBacklog(core.now, connection.hasUnread() || connection.isReceiving);
      connection.link.isWriting = connection.isWriting;
    }
    core.handleTimeout();
    timerAt = Math.max(core.nextTimeout(), core.now);
  }

  private void reapConnections() {
    for (Connection connection : connections.values()) {
      if (connection.failure != null) {
        core.disconnected(connection.link, connection.failure);
      }
    }
  }

  private void runTimer() {
    while (!stopped.isDone()) {
      // With the interrupt status set, parking would spin.
      Thread.interrupted();
      LockSupport.parkNanos(timerAt - now());
      supervise();
    }
  }

  private void survive(Throwable error) {
    LockSupport.parkNanos(Limits.THREAD_RETRY_NS);
    try {
      reporter.warn("handling a timeout failed; retrying", error);
    } catch (OutOfMemoryError e) {
      // The deadlines matter more than the message.
    }
  }

  private final class Connection {
    final Link link;
    final Socket tcp = new Socket();
    final Semaphore writes = new Semaphore(0);
    boolean isWriteDue;
    volatile boolean isOpen = true;
    volatile boolean isReceiving;
    volatile boolean isWriting;
    volatile Throwable failure;

    Connection(Link link) {
      this.link = link;
    }

    void start() {
      try {
        workers.named("reader-" + link.address, this::runReader).start();
      } catch (Throwable e) {
        fail(e);
      }
    }

    /** If the heap is full, the watchdog repeats the update. */
    void fail(Throwable error) {
      failure = error;
      update(Driver.this::reapConnections);
    }

    void runReader() {
      try {
        var handshake = Handshake.connect(core.settings, link, tcp);
        Socket socket = handshake.socket();
        workers.named("writer-" + link.address, () -> runWriter(socket)).start();
        updateIfOpen(() -> core.connected(link, handshake.slot()));
        var receiver = new Receiver(core, link);
        var stream = socket.getInputStream();
        for (var in = ByteBuffer.allocate(Limits.CHUNK_BYTES); isOpen; in.compact()) {
          int count = stream.read(in.array(), in.position(), in.remaining());
          if (count < 0) {
            throw new EOFException("closed by the server");
          }
          in.position(in.position() + count).flip();
          isReceiving = true;
          updateIfOpen(() -> receive(receiver, in));
        }
      } catch (Throwable e) {
        fail(e);
      }
    }

    void receive(Receiver receiver, ByteBuffer in) {
      isReceiving = false;
      receiver.received(in);
      // A busy link is only ever empty right after a read.
      if (link.isBehind) {
        link.checkBacklog(core.now, hasUnread());
      }
    }

    void runWriter(Socket socket) {
      try {
        var stream = socket.getOutputStream();
        for (var out = ByteBuffer.allocate(Limits.CHUNK_BYTES); isOpen; out.clear()) {
          writes.acquireUninterruptibly();
          updateIfOpen(
              () -> {
                isWriteDue = false;
                core.transmit(link, out);
              });
          isWriting = true;
          stream.write(out.array(), 0, out.position());
          isWriting = false;
        }
      } catch (IOException e) {
        // The reader reports the broken socket, after it has read the replies that arrived.
      } catch (Throwable e) {
        fail(e);
      }
    }

    /** Asks the TCP socket, because TLS would wait for the reader. */
    boolean hasUnread() {
      try {
        return link.isUp() && tcp.getInputStream().available() > 0;
      } catch (IOException e) {
        return false;
      }
    }

    /** Closes the TCP socket directly, because closing TLS can block on a frozen server. */
    void close() {
      writes.release();
      try {
        tcp.close();
      } catch (IOException e) {
        reporter.warn(link.address + ": failed to close the socket", e);
      }
    }

    private void updateIfOpen(Runnable input) {
      update(
          () -> {
            if (isOpen) {
              input.run();
            }
          });
    }
  }
}
