package io.ticketing.client;

import static io.ticketing.client.Limits.NEVER;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * An operation that is sent, possibly several times, until it gets a definite reply. Times are
 * readings of {@link Driver#now}.
 */
abstract sealed class Call {
  enum Stage {
    NEW,
    READY,
    SENT,
    PAUSED,
    ENDED
  }

  record Grant(long token, String domain, long validUntil) {}

  final Keys keys;

  /** Completed under the backend's lock, so dependents must not block or run the caller's code. */
  final CompletableFuture<Void> ended = new CompletableFuture<>();

  TicketingException error;
  long id;
  Stage stage = Stage.NEW;
  int attempt;
  long pauseNs = Limits.RETRY_MIN_NS;
  long sendBy = NEVER;
  long replyBy = NEVER;

  /** When the pause ends, or when the client stops waiting for a replaced leader. */
  long wakeAt = NEVER;

  /** No timer runs before this time, because the client was behind. */
  long postponedTo;

  int catchUps;

  /** The link of the unanswered attempt, or the link that a ready Cancel must use. */
  Link link;

  /** The link's term when the attempt was sent. */
  long term;

  /** Why an earlier attempt may have taken effect. Later replies never clear it. */
  String doubt;

  Call(Keys keys) {
    this.keys = keys;
  }

  long timeout() {
    return Math.max(postponedTo, deadline());
  }

  long deadline() {
    return Math.min(wakeAt, stage == Stage.SENT ? replyBy : sendBy);
  }

  void encode(ByteBuffer out, long requestId, long now) {
    int start = out.position();
    out.put((byte) opcode()).putShort((short) 0).putLong(requestId);
    encodeFields(out, now);
    out.putShort(start + 1, (short) (out.position() - start - Reply.HEADER_BYTES));
  }

  /** Throws the ended call's error, with the stack trace of the current thread. */
  void throwIfFailed() {
    if (error != null) {
      error.fillInStackTrace();
      throw error;
    }
  }

  /** Handles a redirect or a lost attempt. */
  void onLeaderLost() {}

  abstract char opcode();

  abstract void encodeFields(ByteBuffer out, long now);

  static final class Acquire extends Call {
    final AcquireOptions options;

    /** Called under the backend's lock. */
    final Consumer<QueuePosition> onQueued;

    final byte[] sequence = new byte[16];
    private final long waitUntil;
    boolean hasSequence;
    Grant grant;

    Acquire(Keys keys, AcquireOptions options, Consumer<QueuePosition> onQueued, long now) {
      super(keys);
      this.options = options;
      this.onQueued = onQueued;
      waitUntil = now + options.maxWait.toNanos();
      if (options.maxWait.isZero()) {
        sendBy = now + Limits.TRY_SEND_WINDOW_NS;
        replyBy = now + Limits.TRY_TIMEOUT_NS;
      } else {
        sendBy = Math.max(waitUntil, now + Limits.SEND_WINDOW_MIN_NS);
        replyBy = sendBy + Limits.REPLY_GRACE_NS;
      }
    }

    @Override
    char opcode() {
      if (hasModes()) {
        return 'm';
      }
      return keys.isSet() ? 's' : 'a';
    }

    @Override
    void encodeFields(ByteBuffer out, long now) {
      // Never round down to 0, which would turn TimedOut into Held.
      long leftMs = Math.max(1, (waitUntil - now + Limits.NS_PER_MS - 1) / Limits.NS_PER_MS);
      out.putLong(id).putInt(attempt).put(sequence);
      out.putInt(options.maxWait.isZero() ? 0 : (int) leftMs).put((byte) options.lease.toSeconds());
      if (hasModes()) {
        keys.encodeList(out.put((byte) flags()));
        keys.modes().forEach(mode -> out.putShort((short) mode.maxHolders));
      } else {
        keys.encode(out);
      }
    }

    private int flags() {
      return (options.isDismissible ? 1 : 0) | (options.onQueued != null ? 2 : 0);
    }

    private boolean hasModes() {
      return flags() != 0 || !keys.modes().stream().allMatch(Mode.EXCLUSIVE::equals);
    }
  }

  static final class Release extends Call {
    final long token;
    Dismissal dismissal;
    boolean wasCurrent = true;

    Release(Keys keys, long token) {
      super(keys);
      this.token = token;
    }

    /** Returns whether the ended release's token was current, or throws its error. */
    boolean result() {
      throwIfFailed();
      return wasCurrent;
    }

    @Override
    char opcode() {
      if (dismissal != null) {
        return 'd';
      }
      return keys.isSet() ? 'G' : 'R';
    }

    @Override
    void encodeFields(ByteBuffer out, long now) {
      out.putLong(token);
      if (dismissal == null) {
        keys.encode(out);
      } else {
        byte[] reason = dismissal.reason().getBytes(UTF_8);
        out.putShort((short) dismissal.mask()).putShort((short) dismissal.durationMs());
        out.put((byte) reason.length).put(reason);
        keys.encodeList(out);
      }
    }
  }

  /** Withdraws an acquire. The deadline runs only while a leader is reachable. */
  static final class Cancel extends Call {
    private final long acquireId;

    Cancel(Call acquire) {
      super(acquire.keys);
      acquireId = acquire.id;
    }

    @Override
    char opcode() {
      return 'c';
    }

    @Override
    void encodeFields(ByteBuffer out, long now) {
      sendBy = replyBy = Math.min(sendBy, now + Limits.RELEASE_TIMEOUT_NS);
      out.putLong(acquireId).put(keys.sorted().get(0));
    }

    @Override
    void onLeaderLost() {
      sendBy = replyBy = NEVER;
    }
  }
}
