package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.concurrent.Executor;
import javax.net.ssl.SSLContext;

/** A client's validated settings. {@code identity} and {@code tls} may be null. */
record Settings(
    List<Address> addresses,
    String identity,
    byte[] token,
    SSLContext tls,
    boolean resume,
    String name,
    long silenceNs,
    Executor executor) {
  Settings {
    int count = addresses.size();
    check(
        identity == null ? count == 1 : count == 3 || count == 5,
        "%d addresses: give one without an identity, or 3 or 5 with one",
        count);
    check(Set.copyOf(addresses).size() == count, "an address is listed twice; list each node once");
    check(
        identity == null || identity.matches("\\p{XDigit}{64}"),
        "identity must be the 64 hex digits from `ticketing cluster fingerprint`");
    check(
        token.length > 0 || addresses.stream().allMatch(Address::isLoopback),
        "a client token is required for non-loopback addresses");
    check(
        name.matches("[ -~]*") && name.length() <= Limits.NAME_MAX_BYTES,
        "name must be at most %d printable ASCII characters",
        Limits.NAME_MAX_BYTES);
  }

  String domain() {
    return identity == null
        ? "single:" + addresses.get(0)
        : "cluster:" + identity.toLowerCase(Locale.ROOT);
  }
}
