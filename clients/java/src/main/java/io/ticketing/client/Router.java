package io.ticketing.client;

import io.ticketing.client.Link.State;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/**
 * Discovers the nodes, and chooses the link that takes requests. Using one at a time preserves
 * their order.
 */
final class Router {
  final List<Link> links = new ArrayList<>();
  final boolean isCluster;

  /** The highest term whose leader was announced. */
  long term;

  /** Counts leader notices, to recognize a redirect that is older than the last one. */
  long notices;

  /** The link to use while the leader is unknown or unreachable. It is up, or null. */
  Link fallback;

  private final String[] advertised = new String[Limits.SLOTS_MAX];
  private final int linksMax;
  private byte leader = Reply.SLOT_UNKNOWN;

  Router(Settings settings) {
    isCluster = settings.identity() != null;
    settings.addresses().forEach(address -> links.add(new Link(address.toString(), true, 0)));
    if (!isCluster) {
      // With a standby connection, one broken socket does not stop service.
      links.add(new Link(links.get(0).address, true, 0));
    }
    linksMax = links.size() + Limits.DISCOVERED_LINKS_MAX;
  }

  /** Returns null if every link is down. */
  Link route() {
    Link link = linkOf(leader);
    return link != null ? link : fallback;
  }

  /** Returns the link that is up and serves the slot, or null. Seeds come first. */
  Link linkOf(int slot) {
    for (Link link : links) {
      if (link.isUp() && link.serves(slot)) {
        return link;
      }
    }
    return null;
  }

  boolean isRefused() {
    return fallback == null && links.stream().allMatch(link -> link.isRefused);
  }

  /** Returns the connection errors that may keep requests from the leader, or "". */
  String problem() {
    if (isCluster ? linkOf(leader) != null : fallback != null) {
      return "";
    }
    var down = links.stream().filter(link -> !link.isUp());
    if (fallback == null || leader == Reply.SLOT_UNKNOWN) {
      return problems(down);
    }
    String tried =
        problems(
            down.filter(
                link ->
                    link.serves(leader)
                        || link.isRefused
                        || link.address.equals(advertised[leader])));
    return tried.isEmpty()
        ? "no known address leads to the leader, slot " + leader + ": check its `advertise`"
        : "the leader, slot " + leader + ", is unreachable: " + tried;
  }

  /** Follows a server's opinion of the leader, unless the client has better information. */
  void onHint(Link source, byte slot) {
    if ((slot != Reply.SLOT_UNKNOWN && source.term >= term) || source.serves(leader)) {
      leader = slot;
    }
  }

  /** The presumed leader is not just out of this client's reach. */
  void onNoLeader() {
    if (linkOf(leader) == null) {
      leader = Reply.SLOT_UNKNOWN;
    }
  }

  void onRedirect(Link source) {
    if (isCluster && route() == source) {
      moveOn(source);
    }
  }

  void onDown(Link source) {
    if (fallback == source) {
      moveOn(source);
    }
    if (fallback == null) {
      // Servers that lost their state come back with lower terms.
      term = 0;
      links.stream()
          .filter(link -> link.state != State.NEGOTIATING)
          .forEach(link -> link.topology = Topology.UNKNOWN);
    }
  }

  /** Adds and retires links after a change of their states, terms or topologies. */
  void discover(long now) {
    IntStream.range(0, advertised.length).forEach(this::mergeClaims);
    var wanted = new ArrayList<String>();
    for (int slot = 0; slot < advertised.length; slot++) {
      Link link = linkOf(slot);
      if (advertised[slot] != null && (link == null || !link.isSeed)) {
        wanted.add(advertised[slot]);
      }
    }
    int slots = links.stream().mapToInt(link -> link.topology.addresses().size()).max().orElse(0);
    boolean isComplete =
        slots > 0 && IntStream.range(0, slots).allMatch(slot -> linkOf(slot) != null);
    links.forEach(
        link -> link.isWanted = link.isSeed ? !isComplete : wanted.contains(link.address));
    links.removeIf(link -> link.isDrained() && link.state == State.DOWN);
    // A seed that is still on its first attempt may turn out to serve the slot.
    boolean isUndecided =
        links.stream().anyMatch(link -> link.isSeed && !link.isUp() && link.cause == null);
    for (String address : wanted) {
      if (links.size() < linksMax
          && links.stream().noneMatch(link -> link.address.equals(address))) {
        links.add(new Link(address, false, isUndecided ? now + Limits.SEED_GRACE_NS : now));
      }
    }
  }

  /** Believes the best-informed server about the slot. A replaced node may not know that it is. */
  private void mergeClaims(int slot) {
    Link best = null;
    for (Link link : links) {
      if (!link.topology.addressOf(slot).isEmpty()
          && (best == null || Arrays.compareUnsigned(rank(link, slot), rank(best, slot)) > 0)) {
        best = link;
        advertised[slot] = link.topology.addressOf(slot);
      }
    }
    for (Link link : links) {
      String own = link.topology.ownAddress();
      if (link.slot == slot) {
        link.isReplaced =
            !own.isEmpty() && advertised[slot] != null && !advertised[slot].equals(own);
      }
    }
  }

  private static long[] rank(Link link, int slot) {
    boolean isOwn = link.topology.addressOf(slot).equals(link.topology.ownAddress());
    return new long[] {link.term, link.topology.configIndex(), link.isUp() ? 1 : 0, isOwn ? 1 : 0};
  }

  private void moveOn(Link source) {
    var order = new ArrayList<>(links);
    Collections.rotate(order, -1 - links.indexOf(source));
    fallback = order.stream().filter(Link::isUp).findFirst().orElse(null);
  }

  private static String problems(Stream<Link> links) {
    return links.map(Link::problem).distinct().collect(Collectors.joining("; "));
  }
}
