package io.ticketing.client;

import static java.lang.System.Logger.Level.WARNING;

import io.ticketing.client.Link.State;
import java.io.EOFException;
import java.io.IOException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.security.SecureRandom;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.LockSupport;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Runs the core with a timer thread, and a reader and a writer thread per connection.
 *
 * <p>Callers never touch a socket, so an interrupt cannot close one. No thread blocks while it
 * holds the lock, and no monitors are used, because they pin virtual threads before Java 24.
 */
final class Driver {
  private static final long EPOCH = System.nanoTime();

  final Settings settings;
  final Core core;

  private final ReentrantLock lock = new ReentrantLock();
  private final Condition changed = lock.newCondition();
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();
  private final Connection[] connections;
  private final Thread timer = daemon("timer", this::runTimer);
  private volatile long timerAt;

  Driver(Settings settings) {
    this.settings = settings;
    byte[] clientId = new byte[16];
    new SecureRandom().nextBytes(clientId);
    core = new Core(settings, clientId);
    connections = new Connection[core.router.links.size()];
    timer.start();
  }

  /** Returns monotonic nanoseconds. They start at zero, so they can be compared directly. */
  static long now() {
    return System.nanoTime() - EPOCH;
  }

  /** Applies an input to the core, then acts on its outputs. */
  void update(Runnable input) {
    List<Runnable> events;
    lock.lock();
    try {
      core.now = now();
      input.run();
      core.router.links.forEach(this::reconcile);
      if (core.nextTimeout() < timerAt) {
        timerAt = 0;
        LockSupport.unpark(timer);
      }
      changed.signalAll();
      events = List.copyOf(core.events);
      core.events.clear();
    } finally {
      lock.unlock();
    }
    events.forEach(Runnable::run);
  }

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

  void close() {
    update(core::close);
    stopped.join();
  }

  /** Opens, closes or wakes the link's connection, according to the link's state. */
  private void reconcile(Link link) {
    Connection connection = connections[link.index];
    if (connection == null && link.state == State.CONNECTING) {
      connections[link.index] = new Connection(link);
      core.events.add(daemon("reader-" + link.address, connections[link.index]::runReader)::start);
    } else if (connection != null && link.state == State.DOWN) {
      connections[link.index] = null;
      connection.isOpen = false;
      core.events.add(connection::close);
    } else if (connection != null && !connection.isWriteDue && core.wantsTransmit(link)) {
      connection.isWriteDue = true;
      core.events.add(connection.writes::release);
    }
  }

  private void runTimer() {
    while (!core.isStopped) {
      LockSupport.parkNanos(timerAt - now());
      update(
          () -> {
            core.handleTimeout();
            timerAt = core.nextTimeout();
          });
    }
    stopped.complete(null);
  }

  private static Thread daemon(String name, Runnable task) {
    var thread = new Thread(task, "ticketing-" + name);
    thread.setDaemon(true);
    return thread;
  }

  private final class Connection {
    final Link link;
    final Socket tcp = new Socket();
    final Semaphore writes = new Semaphore(0);
    boolean isWriteDue;
    volatile boolean isOpen = true;

    Connection(Link link) {
      this.link = link;
    }

    void runReader() {
      try {
        Socket socket = Handshake.connect(settings, link, tcp);
        daemon("writer-" + link.address, () -> runWriter(socket)).start();
        updateIfOpen(() -> core.connected(link));
        var receiver = new Receiver(core, link);
        var stream = socket.getInputStream();
        for (var in = ByteBuffer.allocate(Limits.CHUNK_BYTES); isOpen; in.compact()) {
          int count = stream.read(in.array(), in.position(), in.remaining());
          if (count < 0) {
            throw new EOFException("closed by the server");
          }
          in.position(in.position() + count).flip();
          updateIfOpen(() -> receiver.received(in));
        }
      } catch (IOException | GeneralSecurityException | RuntimeException e) {
        updateIfOpen(() -> core.disconnected(link, e));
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
          stream.write(out.array(), 0, out.position());
        }
      } catch (IOException | RuntimeException e) {
        updateIfOpen(() -> core.disconnected(link, e));
      }
    }

    /** Closes the TCP socket directly, because closing TLS can block on a frozen server. */
    void close() {
      writes.release();
      try {
        tcp.close();
      } catch (IOException e) {
        Core.LOG.log(WARNING, link.address + ": failed to close the socket", e);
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
