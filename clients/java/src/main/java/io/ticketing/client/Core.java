package io.ticketing.client;

import static io.ticketing.client.Limits.NEVER;
import static java.nio.charset.StandardCharsets.US_ASCII;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Cancel;
import io.ticketing.client.Call.Release;
import io.ticketing.client.Call.Stage;
import io.ticketing.client.Link.Request;
import io.ticketing.client.Link.State;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.Predicate;

/**
 * The client's decisions, without sockets, clocks or threads. Together with {@link Receiver}, it
 * implements the tables in {@code clients/rust/src/sans_io/states.md}.
 */
final class Core {
  static final String LEADER_CHANGED = "the leader changed before the reply";
  private static final String NO_REPLY = "timed out waiting for the server's reply";

  final Settings settings;
  final Reporter reporter;
  final Router router;

  /** See {@link Backend#unclaimed}. */
  final Set<Acquire> unclaimed;

  /** The driver sets this before each input. */
  long now;

  boolean isClosed;
  boolean isStopped;

  private final byte[] clientId;
  private final Map<Long, Call> calls = new LinkedHashMap<>();
  private final TreeMap<Long, Call> readyAcquires = new TreeMap<>();
  private final TreeMap<Long, Call> readyReleases = new TreeMap<>();
  private int acquires;
  private long lastId;
  private long sweepAt = NEVER;
  private long stopAt = NEVER;

  /** No reply is reported as missing before this time. */
  private long catchUpUntil;

  Core(Settings settings, byte[] clientId, Reporter reporter, Set<Acquire> unclaimed) {
    this.reporter = reporter;
    this.unclaimed = unclaimed;
    this.settings = settings;
    this.clientId = clientId;
    router = new Router(settings);
  }

  // Inputs from callers

  void acquire(Acquire call) {
    if (isClosed || router.isRefused()) {
      giveUp(call, NO_REPLY);
    } else if (acquires >= Limits.ACQUIRES_MAX) {
      end(
          call,
          new NotAcquiredException(
              Outcome.UNAVAILABLE,
              "too many pending acquires; lower the concurrency or use more clients"));
    } else {
      acquires++;
      start(call, null);
    }
  }

  /** Cancels an acquire, or releases its unclaimed grant. Repeating this is harmless. */
  void abandon(Acquire call) {
    if (unclaimed.remove(call)) {
      release(new Release(call.keys, call.grant.token()));
    } else if (call.stage != Stage.ENDED) {
      failAcquire(call, null);
    }
  }

  void release(Release call) {
    call.sendBy = call.replyBy = now + Limits.RELEASE_TIMEOUT_NS;
    startRelease(call, null);
  }

  /** Fails all acquires, and stops once the releases and Cancels have ended. */
  void close() {
    isClosed = true;
    stopAt = Math.min(stopAt, now + Limits.RELEASE_TIMEOUT_NS);
    unclaimed.forEach(this::abandon);
    giveUpAcquires("the client was closed before the reply");
  }

  // Inputs from the driver

  void connected(Link link, byte slot) {
    link.slot = slot;
    link.state = State.NEGOTIATING;
    link.isRefused = false;
    link.isControlDue = true;
    link.silentSince = now;
  }

  void disconnected(Link link, Throwable error) {
    boolean wasUp = link.isUp();
    boolean isExpected = isStopped || link.isDrained();
    String previous = link.cause;
    link.goDown(now, error);
    if (wasUp || (!isExpected && !link.cause.equals(previous))) {
      reporter.report(new Event.Disconnected(link.address, link.cause));
      if (!isExpected) {
        reporter.warn(link.problem() + "; reconnecting", null);
      }
    }
    if (wasUp) {
      router.onDown(link);
      String why = "the connection was lost before the reply (" + link.problem() + ")";
      select(call -> call.link == link).forEach(call -> loseAttempt(call, why));
    }
    router.discover(now);
    if (router.isRefused()) {
      giveUpAcquires(NO_REPLY);
    }
  }

  /** The process did not run for a while, so it sent no Pings, and replies may be unread. */
  void paused(long pauseNs) {
    router.links.forEach(link -> link.silentSince = Math.min(now, link.silentSince + pauseNs));
    // Back-to-back pauses must not postpone the deadlines forever.
    if (now - pauseNs > catchUpUntil) {
      catchUpUntil = now + Limits.PAUSE_NS;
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
    if (isStopped) {
      return NEVER;
    }
    long next = isClosed && calls.isEmpty() ? 0 : Math.min(Math.max(sweepAt, catchUpUntil), stopAt);
    for (Link link : router.links) {
      next = Math.min(next, link.timeout(deadAt(link), acquires > 0));
    }
    return next;
  }

  void handleTimeout() {
    if (isClosed && (calls.isEmpty() || stopAt <= now)) {
      isStopped = true;
      select(call -> true).forEach(call -> giveUp(call, Backend.CLOSED));
      List.copyOf(router.links)
          .forEach(link -> disconnected(link, new IOException(Backend.CLOSED)));
      return;
    }
    for (Link link : List.copyOf(router.links)) {
      if (link.timeout(deadAt(link), acquires > 0) <= now) {
        handleLinkTimeout(link);
      }
    }
    if (Math.max(sweepAt, catchUpUntil) <= now) {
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
    call.ended.complete(null);
  }

  void failAcquire(Call call, TicketingException error) {
    if (call.link != null || call.doubt != null) {
      // On the attempt's own link, the Cancel cannot overtake the acquire.
      boolean isUsable = call.link != null && call.link.isUp() && call.wakeAt == NEVER;
      startRelease(new Cancel(call), isUsable ? call.link : null);
    }
    end(call, error);
  }

  void failRelease(Call call, TicketingException error) {
    reporter.warn(call.keys + ": " + error.getMessage(), null);
    end(call, error);
  }

  /** Ends a call without a definite reply. {@code why} is reported if an attempt is unanswered. */
  void giveUp(Call call, String why) {
    String doubt = call.stage == Stage.SENT ? why : call.doubt;
    if (!(call instanceof Acquire)) {
      failRelease(
          call, new UnconfirmedReleaseException(explain(doubt != null ? doubt : whyUnsent())));
    } else if (doubt != null) {
      failAcquire(call, new IndeterminateException(explain(doubt)));
    } else {
      end(call, unavailable());
    }
  }

  TicketingException unavailable() {
    if (isClosed) {
      return new NotAcquiredException(Outcome.CLOSED);
    }
    return router.isRefused()
        ? new InvalidArgumentException(router.problem())
        : new NotAcquiredException(Outcome.UNAVAILABLE, explain(whyUnsent()));
  }

  /** Adds the last connection errors to a message. */
  String explain(String message) {
    String problem = router.problem();
    return message.contains(problem) ? message : message + " (" + problem + ")";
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
      failRelease(call, new UnconfirmedReleaseException(Backend.CLOSED));
    } else if (calls.size() - acquires >= Limits.RELEASES_MAX) {
      failRelease(
          call,
          new UnconfirmedReleaseException(Limits.RELEASES_MAX + " releases are already pending"));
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
    if (call.attempt == 0) {
      // The client may have been too busy to send it earlier.
      call.replyBy = Math.max(call.replyBy, now + Limits.REPLY_GRACE_NS);
    } else if (now >= call.sendBy) {
      giveUp(call, NO_REPLY);
      return;
    }
    // From here on, grants of earlier attempts are no longer accepted.
    call.attempt++;
    call.term = link.term;
    if (!link.awaitsReply()) {
      link.silentSince = now;
    }
    long requestId = ++lastId;
    link.requests.put(requestId, new Request(call, call.attempt, now, router.notices));
    call.encode(out, requestId, now);
    move(call, Stage.SENT, link, NEVER);
  }

  private String whyUnsent() {
    return router.route() == null
        ? "no connection to a server"
        : "the request did not reach a leader in time";
  }

  private long deadAt(Link link) {
    return Math.max(link.silentSince + settings.silenceNs(), catchUpUntil);
  }

  private void handleLinkTimeout(Link link) {
    if (link.isDrained()) {
      disconnected(link, new IOException("no longer needed"));
    } else if (link.state == State.DOWN) {
      link.state = State.CONNECTING;
    } else {
      ping(link);
      if (now - link.silentSince >= 2 * Limits.PING_INTERVAL_NS && !link.requests.isEmpty()) {
        probeIdleLinks(link.silentSince);
      }
      if (now >= deadAt(link)) {
        disconnected(link, new IOException("the server is silent"));
      }
    }
  }

  /**
   * The cause of one link's silence, such as a NAT that forgot it, may affect the others. They
   * share its deadline, but get at least half the timeout to reply.
   */
  private void probeIdleLinks(long silentSince) {
    long since = Math.max(silentSince, now - settings.silenceNs() / 2);
    for (Link link : router.links) {
      if (link.isUp() && !link.awaitsReply()) {
        link.isProbed = true;
        link.silentSince = Math.max(link.silentSince, since);
        ping(link);
      }
    }
  }

  private void ping(Link link) {
    link.isControlDue = true;
    link.pingedAt = now;
  }

  /** Runs the calls' timers. Few calls time out, so a rare scan is cheaper than a heap. */
  private void sweep() {
    for (Call call : select(call -> call.timeout() <= now)) {
      if (call.stage == Stage.PAUSED && now < call.sendBy) {
        move(call, Stage.READY, null, NEVER);
      } else if (isHeldUp(call) && call.catchUps++ < Limits.CATCH_UPS_MAX) {
        call.postponedTo = now + Limits.CATCH_UP_INTERVAL_NS;
      } else {
        giveUp(call, call.wakeAt <= now ? LEADER_CHANGED : NO_REPLY);
      }
    }
    long earliest = calls.values().stream().mapToLong(Call::timeout).min().orElse(NEVER);
    sweepAt = Math.max(earliest, now + Limits.SWEEP_INTERVAL_NS);
  }

  /** Whether a call may be waiting only for this client: to read its reply, or to send it first. */
  private boolean isHeldUp(Call call) {
    if (call.stage == Stage.SENT) {
      return call.link.isBehind && call.link.caughtUpAt < call.deadline();
    }
    Link route = router.route();
    return call.attempt == 0 && route != null && !route.isCongested(now);
  }
}
