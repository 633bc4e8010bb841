import { Backend, CLOSED } from "./backend.js";
import { Acquire, type Call, CallQueue, Cancel, Release, type Request } from "./call.js";
import { realClock, Timer } from "./clock.js";
import type { Settings } from "./config.js";
import { Deadlines } from "./deadlines.js";
import {
  DismissedError,
  IndeterminateError,
  InvalidArgumentError,
  NotAcquiredError,
  UnconfirmedError,
} from "./errors.js";
import * as limits from "./limits.js";
import type { Link, LinkOwner } from "./link.js";
import { Positions } from "./positions.js";
import { Results } from "./results.js";
import { Router } from "./router.js";
import type { ReleaseOutcome } from "./ticket.js";
import { encodeRequest, type Reply, rejection } from "./wire.js";

const NO_REPLY = "timed out waiting for the server's reply";
const LEADER_CHANGED = "the leader changed before the reply";
const SERVER_UNSURE = "the server does not know whether the request committed";

/** Scales down the queue time that the server reports, because its clock may run fast. */
const QUEUED_CREDIT = 0.999;

/**
 * The life cycle of calls, as specified in clients/rust/src/sans_io/states.md. Only the timers of
 * pending calls keep the process alive.
 */
export class Core extends Backend implements LinkOwner {
  readonly #router: Router;
  readonly #calls = new Set<Call>();
  readonly #readyAcquires = new CallQueue();
  /** Includes Cancels. */
  readonly #readyReleases = new CallQueue();
  readonly #results = new Results();
  readonly #positions = new Positions();
  readonly #deadlines = new Deadlines((call, now) => this.#onDue(call, now), true);
  /** Without a leader, a Cancel is retried indefinitely, so it must not keep the process alive. */
  readonly #cancelPauses = new Deadlines((call) => this.#makeReady(call), false);
  readonly #watchers = new Set<() => void>();
  #isStopped = false;
  #acquires = 0;
  #lastId = 0;
  #isFlushDue = false;

  constructor(readonly settings: Settings) {
    super(realClock, settings.onEvent);
    this.#router = new Router(settings, this);
  }

  get domain(): string | undefined {
    const clusterId = this.#router.route?.topology.clusterId ?? "";
    return clusterId || this.settings.isCluster ? this.settings.domain(clusterId) : undefined;
  }

  get problem(): string {
    return this.#router.problem;
  }

  /** Returns an error if the client is closed, or if every server refuses it. */
  unusable(): Error | undefined {
    if (this.isClosed) return new NotAcquiredError("closed");
    return this.#router.isRefused ? new InvalidArgumentError(this.#router.problem) : undefined;
  }

  override deliver(delivery: () => void): void {
    this.#results.add(delivery);
  }

  async ready(timeoutMs: number): Promise<void> {
    await this.#waitUntil(() => this.#router.route ?? this.unusable(), timeoutMs);
    if (!this.#router.route || this.unusable()) throw this.#unavailable();
  }

  acquire(call: Acquire): void {
    if (this.unusable()) throw this.unusable();
    if (this.#acquires >= limits.PENDING_MAX) {
      const detail = `${limits.PENDING_MAX} acquires are pending; lower the concurrency`;
      throw new NotAcquiredError("unavailable", detail);
    }
    this.#acquires++;
    this.#start(call);
    for (const link of this.#router.links) link.hurry();
  }

  release(call: Release | Cancel, queue?: CallQueue): void {
    if (this.#isStopped) {
      this.fail(call, new UnconfirmedError(CLOSED));
    } else if (this.#calls.size - this.#acquires >= limits.PENDING_MAX) {
      this.fail(call, new UnconfirmedError(`${limits.PENDING_MAX} releases are pending`));
    } else {
      this.#start(call, queue);
    }
  }

  /** Ends a call, unless it has ended already. Cancels an acquire that the server may still know. */
  fail(call: Call, error: unknown): void {
    if (call.stage === "ended") return;
    const { sent } = call;
    if (call instanceof Acquire && (sent || call.doubt)) {
      // On the same link, the Cancel cannot overtake the acquire.
      const queue = sent?.link.isUp && !sent.deposed ? sent.link.readyCancels : undefined;
      this.release(new Cancel(call), queue);
    }
    this.#finish(call);
    if (!(call instanceof Cancel)) call.listener?.fail(error);
  }

  async close(): Promise<void> {
    this.isClosed = true;
    this.#giveUpAcquires(CLOSED);
    this.#notifyWatchers();
    // Grants on their way to their callers are released instead.
    await this.#results.flush();
    await this.#waitUntil(() => this.#calls.size === 0, limits.RELEASE_TIMEOUT_MS);
    this.#isStopped = true;
    for (const call of this.#calls) this.#giveUp(call, CLOSED);
    for (const link of this.#router.links) link.close(CLOSED);
  }

  onUp(link: Link): void {
    this.#router.onUp(link);
    this.#notifyWatchers();
  }

  onDown(link: Link): void {
    this.#router.onDown(link);
    for (const call of link.readyCancels) this.#makeReady(call);
    for (const request of link.requests.values()) {
      if (request.call.sent === request) this.#loseAttempt(request.call, link.problem);
    }
    this.onTopology();
    if (this.#router.isRefused) this.#giveUpAcquires(link.problem);
    this.scheduleFlush();
    this.#notifyWatchers();
  }

  onTopology(): void {
    this.#router.discover();
    if (this.#acquires > 0) for (const link of this.#router.links) link.hurry();
  }

  onSilent(since: number): void {
    for (const link of this.#router.links) link.connection?.probe(since);
  }

  onNotice(link: Link, slot: number): void {
    this.onTopology();
    const isNewTerm = link.term > this.#router.term;
    if (!this.#router.onNotice(link, slot)) return;
    const leads = (other: Link) => (this.settings.isCluster ? other.serves(slot) : other === link);
    for (const call of this.#calls) {
      const { sent } = call;
      if (call.stage === "paused" || (isNewTerm && call.stage === "ready")) {
        call.lastPauseMs = 0;
        this.#makeReady(call);
      } else if (isNewTerm && sent && !leads(sent.link) && sent.term < link.term) {
        this.#onDeposed(sent);
      }
    }
  }

  onReply(request: Request, reply: Reply): void {
    const { call } = request;
    const isLatest =
      call instanceof Acquire && call.stage !== "ended" && call.attempt === request.attempt;
    switch (reply.type) {
      case "queued":
        if (!isLatest) break;
        call.sequence ??= reply.sequence;
        call.lastPauseMs = 0;
        if (call.terms.watchesPosition) this.#positions.offer(call, reply.position);
        break;
      case "acquired":
        if (isLatest) {
          const validUntil = request.sentAt + QUEUED_CREDIT * reply.queuedMs + call.terms.leaseMs;
          const domain = this.settings.domain(request.link.topology.clusterId);
          this.#finish(call);
          call.listener.succeed({ token: reply.token, domain, validUntil });
        } else {
          // Release by token, because Cancel would also release a later attempt's grant.
          this.release(new Release(call.keys, reply.token));
        }
        break;
      case "released":
      case "setReleased":
      case "canceled":
        // The success of any attempt completes a release or Cancel.
        if (call.stage !== "ended") this.#finishRelease(call, "released");
        break;
      default:
        if (reply.type === "redirect") {
          this.#router.onRedirect(request.link, reply.slot);
          if (reply.isLeaderless && request.notices === this.#router.notices)
            this.#router.onLeaderless();
        }
        if (call.sent === request) this.#onFailure(request, reply);
    }
  }

  /** Writes after this turn of the event loop, so that its requests share one system call. */
  scheduleFlush(): void {
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    realClock.defer(() => {
      this.#isFlushDue = false;
      if (this.#isStopped) return;
      this.#router.closeDrainedLinks();
      for (const link of this.#router.links) {
        if (link.isUp && !link.connection?.isCongested) this.#flush(link);
      }
    });
  }

  #flush(link: Link): void {
    const [now, wasIdle] = [realClock.now(), !link.awaitsReply];
    const frames: Buffer[] = [];
    const calls: Call[] = [];
    let bytes = 0;
    for (const call of this.#readyFor(link)) {
      const limit =
        call instanceof Acquire ? limits.IN_FLIGHT_MAX : limits.IN_FLIGHT_FOR_RELEASES_MAX;
      if (link.requests.size >= limit || bytes >= limits.WRITE_BATCH_BYTES) break;
      if (call.attempt > 0 && now >= call.sendBy) {
        this.#giveUp(call, NO_REPLY);
        continue;
      }
      const frame = this.#send(link, call, now);
      frames.push(frame);
      calls.push(call);
      bytes += frame.length;
    }
    if (bytes === 0) return;
    link.connection?.write(Buffer.concat(frames, bytes), wasIdle);
    this.#allowForLag(calls, realClock.now() - now);
    this.scheduleFlush();
  }

  /** A wait starts when the server gets the request, so a slow batch delays every TimedOut in it. */
  #allowForLag(calls: Call[], lagMs: number): void {
    if (lagMs < limits.CATCH_UP_INTERVAL_MS) return;
    for (const call of calls) this.#setTimer(call, call.replyBy + lagMs);
  }

  /** Cancels and releases go first, because other clients are waiting for them. */
  *#readyFor(link: Link): Iterable<Call> {
    yield* link.readyCancels;
    if (link !== this.#router.route) return;
    yield* this.#readyReleases;
    yield* this.#readyAcquires;
  }

  /** Encodes the next attempt. From here on, grants of earlier attempts are not used. */
  #send(link: Link, call: Call, now: number): Buffer {
    if (call instanceof Cancel) call.startDeadline(now);
    // The client may have been too busy to send it earlier.
    if (call.attempt === 0) call.replyBy = Math.max(call.replyBy, now + limits.REPLY_GRACE_MS);
    this.#setStage(call, "sent", call.replyBy);
    const [attempt, notices] = [++call.attempt, this.#router.notices];
    call.sent = { call, link, attempt, sentAt: now, term: link.term, notices, deposed: false };
    link.requests.set(++this.#lastId, call.sent);
    return encodeRequest(this.#lastId, call, now);
  }

  #onFailure(request: Request, reply: Reply): void {
    const { call } = request;
    const isAcquire = call instanceof Acquire;
    // This attempt needs no Cancel, unless it is marked as in doubt below.
    call.sent = undefined;
    if (reply.type === "redirect") {
      if (call instanceof Cancel) call.clearDeadline();
      this.#retry(request);
    } else if (reply.type === "timedOut") {
      this.fail(call, new NotAcquiredError("timed_out"));
    } else if (reply.type === "held" || (reply.type === "overloaded" && isAcquire)) {
      this.fail(call, new NotAcquiredError(reply.type));
    } else if (reply.type === "error") {
      this.fail(call, rejection(reply.code));
    } else if (reply.type === "dismissed") {
      this.fail(call, new DismissedError(call.keys[reply.keyIndex] ?? "", reply.reason));
    } else if (reply.type === "notFound") {
      this.#finishRelease(call, call.doubt ? "not_current_after_retry" : "not_current");
    } else {
      call.doubt = SERVER_UNSURE;
      // A single node that lost its state gives this reply to every resume.
      const isFutile = isAcquire && call.attempt > 1 && !this.settings.isCluster;
      if (this.#mayRepeat(call) && !isFutile) this.#retry(request);
      else this.#giveUp(call, SERVER_UNSURE);
    }
  }

  #onDeposed(request: Request): void {
    const { call } = request;
    request.deposed = true;
    if (this.#mayRepeat(call)) {
      this.#loseAttempt(call, LEADER_CHANGED);
    } else {
      this.#setTimer(call, Math.min(call.replyBy, realClock.now() + limits.OLD_LEADER_GRACE_MS));
    }
  }

  /** Sends a call again after a pause, unless a leader was announced since its last attempt. */
  #retry({ call, notices }: Request): void {
    if (notices !== this.#router.notices) {
      call.lastPauseMs = 0;
      this.#makeReady(call);
      return;
    }
    const max = call instanceof Acquire ? limits.ACQUIRE_RETRY_MAX_MS : limits.RELEASE_RETRY_MAX_MS;
    call.lastPauseMs = Math.min(2 * call.lastPauseMs || limits.RETRY_MIN_MS, max);
    this.#setStage(call, "paused", realClock.now() + call.lastPauseMs);
  }

  /** Whether a call may be sent again although it may have taken effect. */
  #mayRepeat(call: Call): boolean {
    return this.settings.resume || !(call instanceof Acquire);
  }

  /** Stops waiting for the reply to the latest attempt. */
  #loseAttempt(call: Call, why: string): void {
    call.doubt = why;
    call.lastPauseMs = 0;
    if (call instanceof Cancel) call.clearDeadline();
    if (this.#mayRepeat(call)) this.#makeReady(call);
    else this.#giveUp(call, why);
  }

  /** Ends a call that has no definite reply. `why` is reported if an attempt is outstanding. */
  #giveUp(call: Call, why: string): void {
    const doubt = call.sent ? why : call.doubt;
    if (call instanceof Acquire) {
      this.fail(call, doubt ? new IndeterminateError(this.#explain(doubt)) : this.#unavailable());
    } else {
      this.fail(call, new UnconfirmedError(this.#explain(doubt)));
    }
  }

  #giveUpAcquires(why: string): void {
    for (const call of this.#calls) {
      if (call instanceof Acquire) this.#giveUp(call, why);
    }
  }

  #unavailable(): Error {
    return this.unusable() ?? new NotAcquiredError("unavailable", this.#explain());
  }

  /** Says why a call got no definite reply, with the last connection errors. */
  #explain(doubt?: string): string {
    const { route, problem } = this.#router;
    const why =
      doubt ?? (route ? "the request did not reach a leader in time" : "no connection to a server");
    return why.includes(problem) ? why : `${why} (${problem})`;
  }

  #start(call: Call, queue?: CallQueue): void {
    call.id = ++this.#lastId;
    this.#calls.add(call);
    this.#makeReady(call, queue);
  }

  #makeReady(
    call: Call,
    queue = call instanceof Acquire ? this.#readyAcquires : this.#readyReleases,
  ): void {
    this.#setStage(call, "ready", call.sendBy);
    queue.add(call);
    this.scheduleFlush();
  }

  #finishRelease(call: Call, outcome: ReleaseOutcome): void {
    this.#finish(call);
    if (call instanceof Release) call.listener?.succeed(outcome);
  }

  #finish(call: Call): void {
    this.#setStage(call, "ended", Infinity);
    this.#calls.delete(call);
    if (call instanceof Acquire) {
      this.#acquires--;
      this.#positions.withdraw(call);
    }
    if (this.#calls.size === 0) this.#notifyWatchers();
  }

  #setStage(call: Call, stage: Call["stage"], wakeAt: number): void {
    call.queue?.delete(call);
    call.stage = stage;
    call.sent = undefined;
    this.#setTimer(call, wakeAt);
  }

  #setTimer(call: Call, wakeAt: number): void {
    this.#deadlines.delete(call);
    this.#cancelPauses.delete(call);
    if (wakeAt === Infinity) return;
    (call.sendBy === Infinity ? this.#cancelPauses : this.#deadlines).add(call, wakeAt);
  }

  /** All bytes that arrived before `now` have been read. */
  #onDue(call: Call, now: number): void {
    if (call.stage === "paused") {
      this.#makeReady(call);
    } else if (this.#isHeldUp(call, now) && call.catchUps++ < limits.CATCH_UPS_MAX) {
      this.#setTimer(call, realClock.now() + limits.CATCH_UP_INTERVAL_MS);
    } else {
      this.#giveUp(call, call.sent?.deposed ? LEADER_CHANGED : NO_REPLY);
    }
  }

  /** Whether a call may be waiting only for this client: to read its reply, or to send it first. */
  #isHeldUp({ sent, attempt }: Call, now: number): boolean {
    if (sent) return sent.link.connection?.isBehind(now) === true;
    const { route } = this.#router;
    if (attempt > 0 || !route) return false;
    return route.requests.size < limits.IN_FLIGHT_MAX && !route.connection?.isCongested;
  }

  /** Resolves when the condition holds or the timeout has passed. */
  #waitUntil(condition: () => unknown, timeoutMs: number): Promise<void> {
    return new Promise((resolve) => {
      const done = () => {
        timer.cancel();
        this.#watchers.delete(watcher);
        resolve();
      };
      const timer = new Timer(timeoutMs, done, true);
      const watcher = () => condition() && done();
      this.#watchers.add(watcher);
      watcher();
    });
  }

  #notifyWatchers(): void {
    for (const watcher of this.#watchers) watcher();
  }
}
