import type { Link } from "./link.js";

/** Tracks the leader and chooses the link for requests. */
export class Router {
  /** The highest term whose leader was announced. */
  term = 0n;
  /** Counts leader notices, to recognize a redirect that predates the last one. */
  notices = 0;
  #leader: Link | undefined;
  /** The link to use while the leader is unknown or unreachable. It is always up. */
  #fallback: Link | undefined;

  constructor(
    readonly links: readonly Link[],
    private readonly isCluster: boolean,
  ) {}

  /** Using one link at a time batches writes and preserves their order. */
  get route(): Link | undefined {
    return this.#leader?.isUp ? this.#leader : this.#fallback;
  }

  get isRefused(): boolean {
    return this.links.every((link) => link.isRefused);
  }

  /** Why no server took a request. */
  get problem(): string {
    const address = this.route?.endpoint.address;
    if (address) return `${address}: there is no leader, or the connection is congested`;
    return [...new Set(this.links.map((link) => link.problem))].join("; ");
  }

  onUp(link: Link): void {
    this.#fallback ??= link;
  }

  onDown(link: Link): void {
    if (link === this.#fallback) this.#moveOn(link);
    // Servers that lost their state come back with lower terms.
    if (!this.route) this.term = 0n;
  }

  onRedirect(from: Link, slot: number | undefined): void {
    if (this.isCluster && from === this.route) this.#moveOn(from);
    if (slot !== undefined) this.#onHint(from, slot);
  }

  /** Returns the announced leader, unless the notice is outdated or names none. */
  onNotice(from: Link, slot: number): Link | undefined {
    if (from.term < this.term) return undefined;
    this.#onHint(from, slot);
    const leader = this.isCluster ? this.links[slot] : from;
    if (leader) {
      if (from.term > this.term && from.isUp) this.#fallback = from;
      this.term = from.term;
      this.notices++;
    }
    return leader;
  }

  /** Follows a server's opinion of the leader, unless the client has better information. */
  #onHint(from: Link, slot: number): void {
    const hint = this.links[slot];
    if ((hint && from.term >= this.term) || from === this.#leader) this.#leader = hint;
  }

  #moveOn(from: Link): void {
    const up = this.links.filter((link) => link.isUp);
    this.#fallback = up.find((link) => link.index > from.index) ?? up[0];
  }
}
