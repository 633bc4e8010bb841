package io.ticketing.client;

import static io.ticketing.client.Limits.NEVER;
import static java.nio.charset.StandardCharsets.UTF_8;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Release;
import io.ticketing.client.Call.Stage;
import io.ticketing.client.Link.Request;
import io.ticketing.client.Link.State;
import java.net.ProtocolException;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Predicate;

/** Validates the replies on one link and applies them to the core. */
final class Receiver {
  private final Core core;
  private final Router router;
  private final Link link;

  Receiver(Core core, Link link) {
    this.core = core;
    this.router = core.router;
    this.link = link;
  }

  /** Consumes the complete frames in the buffer. */
  void received(ByteBuffer in) {
    link.silentSince = core.now;
    link.isProbed = false;
    if (in.remaining() >= Limits.FLOOD_BYTES) {
      link.floodedAt = core.now;
    }
    try {
      for (Reply reply = Reply.peek(in); reply != null; reply = Reply.peek(in)) {
        int body = in.position() + Reply.HEADER_BYTES;
        int length = in.getChar(in.position() + 1);
        onFrame(reply, in.slice(body, length));
        in.position(body + length);
      }
    } catch (ProtocolException e) {
      core.disconnected(link, e);
    }
  }

  private void onFrame(Reply reply, ByteBuffer in) throws ProtocolException {
    switch (reply) {
      case HELLO -> onHello(in.get(), in.getLong(), checkSlot(in.get()));
      case LEADER -> onNotice(in.getLong(), checkSlot(in.get()));
      case TOPOLOGY -> onTopology(Topology.decode(in));
      case LEADER_V3, PONG -> {}
      default -> onReply(reply, in.getLong(), in);
    }
  }

  private byte checkSlot(byte slot) throws ProtocolException {
    int slots =
        link.topology.addresses().isEmpty() ? Limits.SLOTS_MAX : link.topology.addresses().size();
    if (slot != Reply.SLOT_UNKNOWN && (!router.isCluster || slot < 0 || slot >= slots)) {
      throw Reply.violation("invalid leader slot " + Byte.toUnsignedInt(slot));
    }
    return slot;
  }

  private void onTopology(Topology topology) throws ProtocolException {
    if (topology.addresses().size() > (router.isCluster ? Limits.SLOTS_MAX : 0)) {
      throw Reply.violation("a topology with too many slots");
    }
    link.topology = topology;
    router.discover(core.now);
  }

  private void onReply(Reply reply, long requestId, ByteBuffer in) throws ProtocolException {
    Request request =
        reply == Reply.QUEUED ? link.requests.get(requestId) : link.requests.remove(requestId);
    if (request == null || !reply.answers(request.call())) {
      throw Reply.violation("an unexpected " + reply + " reply to request " + requestId);
    }
    link.backoffNs = Limits.RECONNECT_MIN_NS;
    switch (reply) {
      case QUEUED -> onQueued(request, in);
      case ACQUIRED -> onGrant(request, in.getLong(), Integer.toUnsignedLong(in.getInt()));
      case DISMISSED -> onDismissed(request, in);
      case RELEASED, SET_RELEASED, CANCELLED -> {
        if (request.call().stage != Stage.ENDED) {
          core.end(request.call(), null);
        }
      }
      case MOVED -> {
        byte named = checkSlot(in.get());
        onRedirect(request);
        router.onHint(link, named);
      }
      case ERROR -> onError(request, in.get());
      default -> onFailure(request, reply);
    }
  }

  private void onQueued(Request request, ByteBuffer in) {
    if (!isLatest(request)) {
      return;
    }
    var call = (Acquire) request.call();
    int start = in.position() + call.sequence.length;
    int ahead = (int) Math.min(Integer.MAX_VALUE, Integer.toUnsignedLong(in.getInt(start)));
    long waitMs = Integer.toUnsignedLong(in.getInt(start + Integer.BYTES));
    if (!call.hasSequence) {
      in.get(call.sequence);
      call.hasSequence = true;
    }
    call.pauseNs = Limits.RETRY_MIN_NS;
    var wait = waitMs == Reply.WAIT_UNKNOWN ? null : Duration.ofMillis(waitMs);
    call.onQueued.accept(new QueuePosition(ahead, Optional.ofNullable(wait)));
  }

  private void onDismissed(Request request, ByteBuffer in) throws ProtocolException {
    var keys = request.call().keys.names();
    int index = Byte.toUnsignedInt(in.get());
    String reason = UTF_8.decode(in.slice()).toString();
    if (index >= keys.size() || !Dismissal.isReason(reason) || !UTF_8.encode(reason).equals(in)) {
      throw Reply.violation("an invalid dismissal");
    }
    if (markAnswered(request)) {
      core.failAcquire(request.call(), new DismissedException(keys.get(index), reason));
    }
  }

  /** The safety rule: accept a grant only for the latest attempt of a pending acquire. */
  private void onGrant(Request request, long token, long queuedMs) throws ProtocolException {
    if (token == 0) {
      throw Reply.violation("a grant with token 0");
    }
    var call = (Acquire) request.call();
    if (!isLatest(request)) {
      // Release by token, because Cancel would also release a later attempt's grant.
      core.release(new Release(call.keys, token));
      return;
    }
    long validUntil =
        request.sentAt() + queuedMs * Limits.NS_PER_QUEUED_MS + call.options.lease.toNanos();
    call.grant = new Call.Grant(token, core.settings.domain(link.topology), validUntil);
    core.unclaimed.add(call);
    core.end(call, null);
  }

  private void onRedirect(Request request) {
    router.onRedirect(link);
    if (markAnswered(request)) {
      request.call().onLeaderLost();
      retry(request);
    }
  }

  private void onError(Request request, byte code) throws ProtocolException {
    if (code < 1 || code > Reply.ERROR_MAX) {
      throw Reply.violation("unknown error code " + Byte.toUnsignedInt(code));
    }
    if (code == Reply.ERROR_NO_LEADER && request.notices() == router.notices) {
      router.onNoLeader();
    }
    if (code == Reply.ERROR_NOT_SERVING || code == Reply.ERROR_NO_LEADER) {
      onRedirect(request);
    } else if (markAnswered(request)) {
      if (request.call() instanceof Acquire) {
        core.failAcquire(request.call(), Reply.rejection(code));
      } else {
        core.failRelease(request.call(), Reply.rejection(code));
      }
    }
  }

  private void onFailure(Request request, Reply reply) {
    if (!markAnswered(request)) {
      return;
    }
    Call call = request.call();
    if (reply == Reply.TIMED_OUT) {
      core.failAcquire(call, new NotAcquiredException(Outcome.TIMED_OUT));
    } else if (reply == Reply.HELD) {
      core.failAcquire(call, new NotAcquiredException(Outcome.HELD));
    } else if (reply == Reply.BUSY && call instanceof Acquire) {
      core.failAcquire(call, new NotAcquiredException(Outcome.OVERLOADED));
    } else if (reply == Reply.NOT_FOUND) {
      ((Release) call).wasCurrent = false;
      core.end(call, null);
    } else {
      call.doubt = "the server does not know whether the request committed";
      // A single node that lost its state gives this reply to every resume.
      boolean isFutile = call instanceof Acquire && call.attempt > 1 && !router.isCluster;
      if (core.mayRepeat(call) && !isFutile) {
        retry(request);
      } else {
        core.giveUp(call, call.doubt);
      }
    }
  }

  private static boolean isLatest(Request request) {
    return request.call().attempt == request.attempt() && request.call().stage != Stage.ENDED;
  }

  /** Returns false if the call no longer awaits this request's reply. */
  private boolean markAnswered(Request request) {
    boolean isAwaited = isLatest(request) && request.call().stage == Stage.SENT;
    if (isAwaited) {
      core.move(request.call(), Stage.PAUSED, null, NEVER);
    }
    return isAwaited;
  }

  private void retry(Request request) {
    Call call = request.call();
    if (request.notices() == router.notices) {
      core.move(call, Stage.PAUSED, null, core.now + call.pauseNs);
      long maxNs =
          call instanceof Acquire ? Limits.ACQUIRE_RETRY_MAX_NS : Limits.RELEASE_RETRY_MAX_NS;
      call.pauseNs = Math.min(2 * call.pauseNs, maxNs);
    } else {
      // The notice that would end the pause has arrived already.
      core.retryNow(call);
    }
  }

  private void onHello(byte version, long term, byte named) throws ProtocolException {
    if (version != Reply.EXTENSION_VERSION || link.isUp()) {
      throw Reply.violation("an invalid reply to Hello");
    }
    // Stay on the current link, because requests on a new one could overtake earlier ones.
    router.fallback = Objects.requireNonNullElse(router.route(), link);
    link.state = State.UP;
    link.upSince = core.now;
    core.reporter.report(new Event.Connected(link.address));
    onNotice(term, named);
  }

  private void onNotice(long term, byte named) {
    link.term = term;
    router.discover(core.now);
    if (term < router.term) {
      return;
    }
    router.onHint(link, named);
    if (router.isCluster && named == Reply.SLOT_UNKNOWN) {
      return;
    }
    if (term > router.term) {
      router.term = term;
      if (link.isUp()) {
        router.fallback = Objects.requireNonNullElse(router.linkOf(named), link);
      }
      Predicate<Link> leads = other -> router.isCluster ? other.serves(named) : other == link;
      core.select(call -> call.link != null && !leads.test(call.link) && call.term < term)
          .forEach(this::leaveOldLeader);
    }
    router.notices++;
    core.select(call -> call.stage == Stage.PAUSED).forEach(core::retryNow);
  }

  private void leaveOldLeader(Call call) {
    if (core.mayRepeat(call)) {
      core.loseAttempt(call, Core.LEADER_CHANGED);
    } else {
      core.move(
          call,
          Stage.SENT,
          call.link,
          Math.min(call.wakeAt, core.now + Limits.OLD_LEADER_GRACE_NS));
    }
  }
}
