package io.ticketing.client;

import static java.nio.charset.StandardCharsets.US_ASCII;

import java.net.ProtocolException;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;

/** A server's view of the advertised addresses, by slot. An unknown address is empty. */
record Topology(String clusterId, long configIndex, String ownAddress, List<String> addresses) {
  static final Topology UNKNOWN = new Topology("0".repeat(32), 0, "", List.of());

  static Topology decode(ByteBuffer body) throws ProtocolException {
    String clusterId = "%016x%016x".formatted(body.getLong(), body.getLong());
    var topology = new Topology(clusterId, body.getLong(), decodeAddress(body), new ArrayList<>());
    while (body.hasRemaining()) {
      topology.addresses.add(decodeAddress(body));
    }
    return topology;
  }

  String addressOf(int slot) {
    return slot < addresses.size() ? addresses.get(slot) : "";
  }

  private static String decodeAddress(ByteBuffer body) throws ProtocolException {
    int length = body.remaining() < Character.BYTES ? Integer.MAX_VALUE : body.getChar();
    if (length <= Math.min(body.remaining(), Limits.ADDRESS_MAX_BYTES)) {
      byte[] bytes = new byte[length];
      body.get(bytes);
      String address = new String(bytes, US_ASCII);
      if (address.matches("[!-~]*")) {
        return address;
      }
    }
    throw Reply.violation("an invalid advertised address");
  }
}
