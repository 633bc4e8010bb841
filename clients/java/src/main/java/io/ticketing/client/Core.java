package io.ticketing.client;

import static io.ticketing.client.Limits.NEVER;
import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.US_ASCII;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Cancel;
import io.ticketing.client.Call.Release;
import io.ticketing.client.Call.Stage;
import io.ticketing.client.Link.Request;
import io.ticketing.client.Link.State;
import io.ticketing.client.NotAcquiredException.Reason;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Predicate;

/**
 * The client's decisions, without sockets, clocks or threads. Together with {@link Receiver}, it
 * implements the tables in {@code clients/rust/src/sans_io/states.md}.
 */
final class Core {
  static final System.Logger LOG = System.getLogger(Core.class.getPackageName());
  static final String LEADER_CHANGED = "the leader changed before the reply";
  private static final String NO_REPLY = "timed out waiting for the server's reply";

  final Router router;

  /** Accepted grants that their callers have not taken yet. Removing one takes ownership. */
  final Set<Acquire> unclaimed = ConcurrentHashMap.newKeySet();

  /** Notifications, which the driver runs after unlocking. */
  final List<Runnable> events = new ArrayList<>();

  /** The driver sets this before each input. */
  long now;

  boolean isClosed;
  boolean isStopped;

  private final Settings settings;
  private final byte[] clientId;
  private final Map<Long, Call> calls = new LinkedHashMap<>();
  private final TreeMap<Long, Call> readyAcquires = new TreeMap<>();
  private final TreeMap<Long, Call> readyReleases = new TreeMap<>();
  private int acquires;
  private long lastId;
  private long sweepAt = NEVER;
  private long stopAt = NEVER;

  Core(Settings settings, byte[] clientId) {
    this.settings = settings;
    this.clientId = clientId;
    router = new Router(settings.addresses());
  }

  // Inputs from callers

  void acquire(Acquire call) {
    if (isClosed || router.isRefused()) {
      giveUp(call, NO_REPLY);
    } else if (acquires >= Limits.ACQUIRES_MAX) {
      end(call, new NotAcquiredException(Reason.CLIENT_FULL));
    } else {
      acquires++;
      start(call, null);
    }
  }

  /** Cancels an acquire, or releases its grant. Repeating this is harmless. */
  void abandon(Acquire call) {
    if (call.release != null) {
      unclaimed.remove(call);
      release(call.release);
    } else if (call.stage != Stage.ENDED) {
      failAcquire(call, null);
    }
  }

  void release(Release call) {
    if (call.stage == Stage.NEW) {
      call.sendBy = call.replyBy = now + Limits.RELEASE_TIMEOUT_NS;
      startRelease(call, null);
    }
  }

  /** Fails all acquires, and stops once the releases and Cancels have ended. */
  void close() {
    isClosed = true;
    stopAt = Math.min(stopAt, now + Limits.RELEASE_TIMEOUT_NS);
    for (Acquire call : unclaimed) {
      if (unclaimed.remove(call)) {
        release(call.release);
      }
    }
    giveUpAcquires("the client was closed before the reply");
  }

  // Inputs from the driver

  void connected(Link link) {
    link.state = State.NEGOTIATING;
    link.isRefused = false;
    link.isControlDue = true;
    link.silentSince = now;
  }

  void disconnected(Link link, Exception error) {
    boolean wasUp = link.isUp();
    String previous = link.problem;
    link.goDown(now, error);
    if (wasUp || !link.problem.equals(previous)) {
      warn(link.problem + "; reconnecting");
    }
    if (router.isRefused()) {
      giveUpAcquires(NO_REPLY);
    }
    if (router.route() == null) {
      // Servers that lost their state come back with lower terms.
      router.term = 0;
    }
    if (wasUp) {
      String why = "the connection was lost before the reply (" + link.problem + ")";
      select(call -> call.link == link).forEach(call -> loseAttempt(call, why));
    }
  }

  boolean wantsTransmit(Link link) {
    return link.isControlDue || nextReady(link) != null;
  }

  /** Fills {@code out} with frames, which count as sent from now on. */
  void transmit(Link link, ByteBuffer out) {
    if (link.isControlDue && link.isUp()) {
      out.put((byte) 'p').putShort((short) 0);
    } else if (link.isControlDue) {
      byte[] name = settings.name().getBytes(US_ASCII);
      out.put((byte) 'h').putShort((short) (1 + clientId.length + name.length));
      out.put(Reply.EXTENSION_VERSION).put(clientId).put(name);
    }
    link.isControlDue = false;
    Call call;
    while (out.remaining() >= Limits.FRAME_MAX_BYTES && (call = nextReady(link)) != null) {
      send(call, link, out);
    }
    if (out.position() > 0) {
      link.sentAt = now;
    }
  }

  long nextTimeout() {
    long next = isClosed && calls.isEmpty() ? 0 : Math.min(sweepAt, stopAt);
    for (Link link : router.links) {
      next = Math.min(next, link.timeout(settings.silenceNs(), acquires > 0));
    }
    return next;
  }

  void handleTimeout() {
    if (isClosed && (calls.isEmpty() || stopAt <= now)) {
      isStopped = true;
      select(call -> true).forEach(call -> giveUp(call, Reason.CLOSED.text));
      router.links.forEach(link -> link.state = State.DOWN);
      return;
    }
    for (Link link : router.links) {
      if (link.timeout(settings.silenceNs(), acquires > 0) <= now) {
        handleLinkTimeout(link);
      }
    }
    if (sweepAt <= now) {
      sweep();
    }
  }

  // The life cycle of a call

  /** Scans all calls, so it must not run per request. */
  List<Call> select(Predicate<Call> filter) {
    return calls.values().stream().filter(filter).toList();
  }

  void move(Call call, Stage stage, Link link, long wakeAt) {
    if (call.stage == Stage.READY) {
      queueOf(call).remove(call.id);
    }
    call.stage = stage;
    call.link = link;
    call.wakeAt = wakeAt;
    if (stage == Stage.READY) {
      queueOf(call).put(call.id, call);
    }
    sweepAt = Math.min(sweepAt, call.timeout());
  }

  void end(Call call, TicketingException error) {
    if (calls.remove(call.id) != null && call instanceof Acquire) {
      acquires--;
    }
    call.error = error;
    move(call, Stage.ENDED, null, NEVER);
    events.add(() -> call.ended.complete(null));
  }

  void failAcquire(Call call, TicketingException error) {
    if (call.link != null || call.doubt != null) {
      // On the attempt's own link, the Cancel cannot overtake the acquire.
      boolean isUsable = call.link != null && call.link.isUp() && call.wakeAt == NEVER;
      startRelease(new Cancel(call), isUsable ? call.link : null);
    }
    end(call, error);
  }

  void failRelease(Call call, String why) {
    end(call, new UnconfirmedReleaseException(why));
    warn(call.keys + ": " + call.error.getMessage());
  }

  /** Ends a call without a definite reply. {@code why} is reported if an attempt is unanswered. */
  void giveUp(Call call, String why) {
    String doubt = call.stage == Stage.SENT ? why : call.doubt;
    if (!(call instanceof Acquire)) {
      failRelease(call, doubt != null ? doubt : router.problem());
    } else if (doubt != null) {
      failAcquire(call, new IndeterminateException(doubt));
    } else if (!isClosed && call.attempt > 0 && router.route() != null) {
      end(call, new NotAcquiredException(Reason.NO_LEADER));
    } else {
      end(call, unavailable());
    }
  }

  TicketingException unavailable() {
    if (isClosed) {
      return new NotAcquiredException(Reason.CLOSED);
    }
    return router.isRefused()
        ? new InvalidArgumentException(router.problem())
        : new NotAcquiredException(Reason.NOT_CONNECTED, router.problem());
  }

  boolean mayRepeat(Call call) {
    return settings.resume() || !(call instanceof Acquire);
  }

  void loseAttempt(Call call, String why) {
    if (mayRepeat(call)) {
      call.doubt = why;
      call.onLeaderLost();
      retryNow(call);
    } else {
      giveUp(call, why);
    }
  }

  void retryNow(Call call) {
    call.pauseNs = Limits.RETRY_MIN_NS;
    move(call, Stage.READY, null, NEVER);
  }

  private void start(Call call, Link link) {
    call.id = ++lastId;
    calls.put(call.id, call);
    move(call, Stage.READY, link, NEVER);
  }

  private void startRelease(Call call, Link link) {
    if (isStopped) {
      failRelease(call, Reason.CLOSED.text);
    } else if (calls.size() - acquires >= Limits.RELEASES_MAX) {
      failRelease(call, Limits.RELEASES_MAX + " releases are already pending");
    } else {
      start(call, link);
    }
  }

  private void giveUpAcquires(String why) {
    select(Acquire.class::isInstance).forEach(call -> giveUp(call, why));
  }

  private TreeMap<Long, Call> queueOf(Call call) {
    if (call.link != null) {
      return call.link.readyCancels;
    }
    return call instanceof Acquire ? readyAcquires : readyReleases;
  }

  /** Cancels and releases go first, because other clients are waiting for them. */
  private Call nextReady(Link link) {
    var queue = link.readyCancels;
    if (queue.isEmpty() && link == router.route()) {
      queue = readyReleases.isEmpty() ? readyAcquires : readyReleases;
    }
    int reserve = queue == readyAcquires ? 0 : Limits.IN_FLIGHT_RELEASE_RESERVE;
    boolean isFull = link.requests.size() >= Limits.IN_FLIGHT_MAX + reserve;
    return isFull || queue.isEmpty() ? null : queue.firstEntry().getValue();
  }

  private void send(Call call, Link link, ByteBuffer out) {
    if (now >= call.sendBy) {
      giveUp(call, NO_REPLY);
      return;
    }
    // From here on, grants of earlier attempts are no longer accepted.
    call.attempt++;
    call.term = link.term;
    if (link.requests.isEmpty()) {
      link.silentSince = now;
    }
    long requestId = ++lastId;
    link.requests.put(requestId, new Request(call, call.attempt, now, router.notices));
    call.encode(out, requestId, now);
    move(call, Stage.SENT, link, NEVER);
  }

  private void handleLinkTimeout(Link link) {
    if (link.state == State.DOWN) {
      link.state = State.CONNECTING;
    } else if (now >= link.silentSince + settings.silenceNs()) {
      disconnected(link, new IOException("the server is silent"));
    } else {
      link.isControlDue = true;
      link.pingedAt = now;
    }
  }

  /** Runs the calls' timers. Few calls time out, so a rare scan is cheaper than a heap. */
  private void sweep() {
    for (Call call : select(call -> call.timeout() <= now)) {
      if (call.stage == Stage.PAUSED && now < call.sendBy) {
        move(call, Stage.READY, null, NEVER);
      } else {
        giveUp(call, call.wakeAt <= now ? LEADER_CHANGED : NO_REPLY);
      }
    }
    long earliest = calls.values().stream().mapToLong(Call::timeout).min().orElse(NEVER);
    sweepAt = Math.max(earliest, now + Limits.SWEEP_INTERVAL_NS);
  }

  private void warn(String message) {
    events.add(() -> LOG.log(WARNING, message));
  }
}
