import type { Call } from "./call.js";
import { realClock, Timer } from "./clock.js";
import { DEADLINE_RESOLUTION_MS } from "./limits.js";

/** The calls that share a timer. */
export interface Deadline {
  readonly at: number;
  readonly calls: Set<Call>;
  readonly timer: Timer;
}

/** The timers of calls. A crowd shares a few of them, because each one is costly. */
export class Deadlines {
  readonly #byTime = new Map<number, Deadline>();

  /** With `ref`, a pending deadline keeps the process alive. */
  constructor(
    private readonly onDue: (call: Call, firedAt: number) => void,
    private readonly ref: boolean,
  ) {}

  /** The call must have no other deadline. */
  add(call: Call, wakeAt: number): void {
    const at = Math.ceil(wakeAt / DEADLINE_RESOLUTION_MS) * DEADLINE_RESOLUTION_MS;
    call.deadline = this.#byTime.get(at) ?? this.#start(at);
    call.deadline.calls.add(call);
  }

  /** Does nothing unless the call's deadline is one of these. */
  delete(call: Call): void {
    const { deadline } = call;
    if (!deadline || this.#byTime.get(deadline.at) !== deadline) return;
    call.deadline = undefined;
    deadline.calls.delete(call);
    if (deadline.calls.size > 0) return;
    deadline.timer.cancel();
    this.#byTime.delete(deadline.at);
  }

  #start(at: number): Deadline {
    const calls = new Set<Call>();
    const expire = (firedAt: number) => {
      for (const call of calls) {
        this.delete(call);
        this.onDue(call, firedAt);
      }
    };
    const deadline = { at, calls, timer: new Timer(at - realClock.now(), expire, this.ref) };
    this.#byTime.set(at, deadline);
    return deadline;
  }
}
