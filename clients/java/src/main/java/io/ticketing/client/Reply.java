package io.ticketing.client;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Cancel;
import io.ticketing.client.Call.Release;
import java.net.ProtocolException;
import java.nio.ByteBuffer;
import java.util.List;

/** The opcode and body length of each reply in {@code docs/reference/client-protocol.md}. */
enum Reply {
  HELLO('h', 10),
  LEADER('l', 9),
  LEADER_V3('L', 1),
  TOPOLOGY('t', 26, 1590),
  PONG('p', 0),
  QUEUED('q', 32),
  ACQUIRED('a', 20),
  DISMISSED('d', 10, 9 + Limits.REASON_MAX_BYTES),
  STALE('x', 8),
  CANCELLED('c', 8),
  RELEASED('R', 8),
  SET_RELEASED('G', 8),
  NOT_FOUND('N', 8),
  TIMED_OUT('T', 8),
  HELD('b', 8),
  BUSY('B', 8),
  MOVED('M', 9),
  INDETERMINATE('I', 8),
  ERROR('E', 9);

  static final int HEADER_BYTES = 3;
  static final byte EXTENSION_VERSION = 2;
  static final byte SLOT_UNKNOWN = (byte) 255;
  static final long WAIT_UNKNOWN = 0xffff_ffffL;
  static final byte ERROR_NOT_SERVING = 3;
  static final byte ERROR_NO_LEADER = 4;
  static final byte ERROR_OTHER_KEYS = 6;
  static final byte ERROR_PERMISSION = 8;
  static final byte ERROR_MAX = 8;

  private static final List<Reply> ALL = List.of(values());

  private final char opcode;
  private final int minLength;
  private final int maxLength;

  Reply(char opcode, int length) {
    this(opcode, length, length);
  }

  Reply(char opcode, int minLength, int maxLength) {
    this.opcode = opcode;
    this.minLength = minLength;
    this.maxLength = maxLength;
  }

  /** Returns the type of the buffer's next frame, or null if that frame is incomplete. */
  static Reply peek(ByteBuffer in) throws ProtocolException {
    if (in.remaining() < HEADER_BYTES) {
      return null;
    }
    byte opcode = in.get(in.position());
    int length = in.getChar(in.position() + 1);
    for (Reply reply : ALL) {
      if (reply.opcode == opcode && length >= reply.minLength && length <= reply.maxLength) {
        return in.remaining() >= HEADER_BYTES + length ? reply : null;
      }
    }
    throw violation("a frame with opcode 0x%02x and %d bytes".formatted(opcode, length));
  }

  static ProtocolException violation(String what) {
    return new ProtocolException("protocol violation by the server: " + what);
  }

  static InvalidArgumentException rejection(byte code) {
    return switch (code) {
      case ERROR_PERMISSION -> new PermissionDeniedException();
      case ERROR_OTHER_KEYS ->
          new InvalidArgumentException("the token was granted for different keys");
      default -> new InvalidArgumentException("the server rejected the request: error " + code);
    };
  }

  boolean answers(Call call) {
    return switch (this) {
      case QUEUED, ACQUIRED, DISMISSED, STALE, TIMED_OUT, HELD -> call instanceof Acquire;
      case RELEASED -> call instanceof Release && !call.keys.isSet();
      case SET_RELEASED -> call instanceof Release && call.keys.isSet();
      case NOT_FOUND -> call instanceof Release;
      case CANCELLED -> call instanceof Cancel;
      case BUSY -> !(call instanceof Release);
      case MOVED, INDETERMINATE, ERROR -> true;
      case HELLO, LEADER, LEADER_V3, TOPOLOGY, PONG -> false;
    };
  }
}
