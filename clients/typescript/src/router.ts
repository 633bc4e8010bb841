import type { Settings } from "./config.js";
import { DISCOVERED_LINKS_MAX, SEED_GRACE_MS, SLOTS_MAX } from "./limits.js";
import { Link, type LinkOwner } from "./link.js";
import { NO_TOPOLOGY, SLOT_UNKNOWN } from "./wire.js";

const SLOTS = [...Array(SLOTS_MAX).keys()];

/** Discovers the nodes, tracks the leader and chooses the link for requests. */
export class Router {
  /** Seeds come first. */
  links: Link[];
  /** The highest term whose leader was announced. */
  term = 0n;
  /** Counts leader notices, to recognize a redirect that predates the last one. */
  notices = 0;
  readonly #advertised = new Map<number, string>();
  #leader = SLOT_UNKNOWN;
  /** The link to use while the leader is unknown or unreachable. It is always up. */
  #fallback: Link | undefined;

  constructor(
    private readonly settings: Settings,
    private readonly owner: LinkOwner,
  ) {
    const { seeds, isCluster } = settings;
    // With a standby connection to a single node, one broken socket does not stop service.
    const addresses = isCluster ? seeds : [...seeds, ...seeds];
    this.links = addresses.map((address) => new Link(address, true, 0, settings, owner));
  }

  /** Using one link at a time batches writes and preserves their order. */
  get route(): Link | undefined {
    return this.#linkOf(this.#leader) ?? this.#fallback;
  }

  get isRefused(): boolean {
    return this.links.every((link) => link.isRefused);
  }

  /** The connection errors that may keep requests from the leader, or "". */
  get problem(): string {
    const slot = this.#leader;
    if (this.settings.isCluster ? this.#linkOf(slot) : this.#fallback) return "";
    const down = this.links.filter((link) => !link.isUp);
    if (!this.#fallback || slot === SLOT_UNKNOWN) return problems(down);
    const tried = down.filter(
      (link) => link.serves(slot) || link.isRefused || link.address === this.#advertised.get(slot),
    );
    return tried.length > 0
      ? `the leader, slot ${slot}, is unreachable: ${problems(tried)}`
      : `no known address leads to the leader, slot ${slot}: check its \`advertise\``;
  }

  onUp(link: Link): void {
    this.#fallback ??= link;
  }

  onDown(link: Link): void {
    if (link !== this.#fallback) return;
    this.#moveOn(link);
    if (this.#fallback) return;
    // Servers that lost their state come back with lower terms.
    this.term = 0n;
    for (const other of this.links) {
      if (!other.connection?.isAuthenticated) other.topology = NO_TOPOLOGY;
    }
  }

  onRedirect(from: Link, slot: number | undefined): void {
    if (this.settings.isCluster && from === this.route) this.#moveOn(from);
    if (slot !== undefined) this.#onHint(from, slot);
  }

  /** The presumed leader is not just out of this client's reach. */
  onLeaderless(): void {
    if (!this.#linkOf(this.#leader)) this.#leader = SLOT_UNKNOWN;
  }

  /** Returns false if the notice is outdated or names no leader. */
  onNotice(from: Link, slot: number): boolean {
    if (from.term < this.term) return false;
    this.#onHint(from, slot);
    if (this.settings.isCluster && slot === SLOT_UNKNOWN) return false;
    if (from.term > this.term && from.isUp) this.#fallback = from;
    this.term = from.term;
    this.notices++;
    return true;
  }

  /** Decides which links are wanted, after a change of their states, terms or topologies. */
  discover(): void {
    const { links, settings } = this;
    for (const slot of SLOTS) this.#mergeClaims(slot);
    const wanted = SLOTS.filter((slot) => !this.#linkOf(slot)?.isSeed).flatMap(
      (slot) => this.#advertised.get(slot) ?? [],
    );
    const count = Math.max(...links.map((link) => link.topology.addresses.length));
    const isComplete = count > 0 && SLOTS.slice(0, count).every((slot) => this.#linkOf(slot));
    for (const link of links)
      link.isWanted = link.isSeed ? !isComplete : wanted.includes(link.address);
    // A seed that is still on its first attempt may turn out to serve the slot.
    const isUndecided = links.some((link) => link.isSeed && !link.isUp && !link.cause);
    for (const address of wanted) {
      const isFull = links.length >= settings.seeds.length + DISCOVERED_LINKS_MAX;
      if (isFull || links.some((link) => link.address === address)) continue;
      links.push(new Link(address, false, isUndecided ? SEED_GRACE_MS : 0, settings, this.owner));
    }
  }

  closeDrainedLinks(): void {
    for (const link of this.links) {
      if (!link.isDrained) continue;
      this.links = this.links.filter((other) => other !== link);
      link.close("no longer needed");
      this.owner.onDown(link);
    }
  }

  /** Believes the best-informed server about the slot. A replaced node may not know that it is. */
  #mergeClaims(slot: number): void {
    const isOwn = ({ topology }: Link) => topology.addresses[slot] === topology.ownAddress;
    const [best] = this.links
      .filter((link) => link.topology.addresses[slot])
      .sort(
        (a, b) =>
          Number(b.term - a.term) ||
          Number(b.topology.configIndex - a.topology.configIndex) ||
          Number(b.isUp) - Number(a.isUp) ||
          Number(isOwn(b)) - Number(isOwn(a)),
      );
    const address = best?.topology.addresses[slot] ?? this.#advertised.get(slot);
    if (!address) return;
    this.#advertised.set(slot, address);
    for (const link of this.links) {
      if (link.slot === slot) link.isReplaced = !["", address].includes(link.topology.ownAddress);
    }
  }

  #linkOf(slot: number): Link | undefined {
    return this.links.find((link) => link.isUp && link.serves(slot));
  }

  /** Follows a server's opinion of the leader, unless the client has better information. */
  #onHint(from: Link, slot: number): void {
    if ((slot !== SLOT_UNKNOWN && from.term >= this.term) || from.serves(this.#leader))
      this.#leader = slot;
  }

  #moveOn(from: Link): void {
    const later = this.links.slice(this.links.indexOf(from) + 1);
    this.#fallback = [...later, ...this.links].find((link) => link.isUp);
  }
}

function problems(links: Link[]): string {
  return [...new Set(links.map((link) => link.problem))].join("; ");
}
