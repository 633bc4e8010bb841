package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.util.List;
import java.util.Locale;

/** A client's validated settings. {@code identity} and {@code tls} may be null. */
record Settings(
    List<Address> addresses,
    String identity,
    Secret token,
    Tls tls,
    boolean resume,
    String name,
    long silenceNs) {
  Settings {
    int count = addresses.size();
    check(
        identity == null ? count == 1 : count >= 1 && count <= Limits.SEEDS_MAX,
        "connect has %d addresses: give one without an identity, or 1 to 16 with one",
        count);
    check(
        addresses.stream().map(Address::canonical).distinct().count() == count,
        "an address is listed twice; list each node once");
    check(
        identity == null || identity.matches("\\p{XDigit}{64}"),
        "identity must be the 64 hex digits from `ticketing cluster fingerprint`");
    check(
        token != Secret.NONE || addresses.stream().allMatch(Address::isLoopback),
        "a client token is required for non-loopback addresses");
    check(
        name.matches("[ -~]*") && name.length() <= Limits.NAME_MAX_BYTES,
        "name must be at most %d printable ASCII characters",
        Limits.NAME_MAX_BYTES);
  }

  String domain(Topology topology) {
    return identity == null
        ? "single:" + topology.clusterId()
        : "cluster:" + identity.toLowerCase(Locale.ROOT);
  }
}
