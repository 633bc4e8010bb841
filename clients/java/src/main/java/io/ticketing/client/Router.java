package io.ticketing.client;

import java.net.ProtocolException;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;

/** Chooses the link that takes requests. Using one at a time preserves their order. */
final class Router {
  final List<Link> links = new ArrayList<>();
  final boolean isCluster;

  /** The highest term whose leader was announced. */
  long term;

  /** Counts leader notices, to recognize a redirect that is older than the last one. */
  long notices;

  /** The first link to try while the leader is unknown or unreachable. */
  int fallback;

  private Link leader;

  Router(List<Address> addresses) {
    isCluster = addresses.size() > 1;
    addresses.forEach(address -> links.add(new Link(links.size(), address)));
    if (!isCluster) {
      // With a standby connection, one broken socket does not stop service.
      links.add(new Link(1, addresses.get(0)));
    }
  }

  /** Returns null if every link is down. */
  Link route() {
    if (leader != null && leader.isUp()) {
      return leader;
    }
    for (int i = 0; i < links.size(); i++) {
      Link link = links.get((fallback + i) % links.size());
      if (link.isUp()) {
        return link;
      }
    }
    return null;
  }

  boolean isRefused() {
    return route() == null && links.stream().allMatch(link -> link.isRefused);
  }

  String problem() {
    if (route() != null) {
      return route().address + ": no leader, or the connection is congested";
    }
    return links.stream().map(link -> link.problem).distinct().collect(Collectors.joining("; "));
  }

  Link linkOf(byte slot) throws ProtocolException {
    if (slot == Reply.SLOT_UNKNOWN) {
      return null;
    }
    if (!isCluster || slot < 0 || slot >= links.size()) {
      throw Reply.violation("invalid leader slot " + Byte.toUnsignedInt(slot));
    }
    return links.get(slot);
  }

  /** Follows a server's opinion of the leader, unless the client has better information. */
  void onHint(Link source, Link named) {
    if ((named != null && source.term >= term) || leader == source) {
      leader = named;
    }
  }

  void onRedirect(Link source) {
    if (isCluster && route() == source) {
      fallback = (source.index + 1) % links.size();
    }
  }
}
