package io.ticketing.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Turns.Turn;
import java.time.Duration;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BooleanSupplier;

/** Connects an acquire to its caller's thread or future, and to the hook. */
final class Waiter {
  private final Backend backend;
  private final Executor executor;
  private final Acquire call;
  private final long startedAt = Driver.now();
  private final Promise<Ticket> result = new Promise<>();

  /** Decides between delivering the result and giving up. */
  private final AtomicBoolean isSettled = new AtomicBoolean();

  private final AtomicBoolean isReported = new AtomicBoolean();

  /** The newest position, until {@code onQueued} gets it. */
  private final AtomicReference<QueuePosition> undelivered = new AtomicReference<>();

  private final Turn turn;

  /** Set from the request for a turn until its end. */
  private final AtomicBoolean hasTurn = new AtomicBoolean();

  /** Done unless {@code onQueued} is running. */
  private volatile CompletableFuture<Void> notified = CompletableFuture.completedFuture(null);

  private Waiter(Backend backend, Keys keys, AcquireOptions options, Executor executor) {
    this.backend = backend;
    this.executor = executor;
    turn = new Turn(executor, this::takeTurn);
    call = new Acquire(keys, options, this::onQueued, startedAt);
    call.ended.thenRun(this::onEnded);
  }

  static CompletableFuture<Ticket> start(Backend backend, Keys keys, AcquireOptions options) {
    var waiter = new Waiter(backend, keys, options, backend.workers);
    backend.acquire(waiter.call);
    return waiter.result;
  }

  static Ticket block(Backend backend, Keys keys, AcquireOptions options)
      throws InterruptedException {
    // This thread is the call's executor, so the call needs no worker.
    var tasks = new LinkedBlockingQueue<Runnable>();
    var waiter = new Waiter(backend, keys, options, tasks::add);
    try {
      if (!Thread.currentThread().isInterrupted()) {
        backend.acquire(waiter.call);
      }
      while (!waiter.result.isDone()) {
        long timeoutNs = Math.max(waiter.call.replyBy - Driver.now(), Limits.WATCHDOG_NS);
        Runnable task = tasks.poll(timeoutNs, NANOSECONDS);
        if (task == null) {
          backend.supervise();
        } else {
          task.run();
        }
      }
      return waiter.result.join();
    } catch (InterruptedException e) {
      throw new InterruptedException(backend.explain("the acquire was interrupted"));
    } catch (CompletionException e) {
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    } finally {
      waiter.giveUp();
    }
  }

  private void onQueued(QueuePosition position) {
    if (call.options.onQueued != null) {
      undelivered.set(position);
      requestTurn();
    }
  }

  private void requestTurn() {
    QueuePosition position = undelivered.get();
    if (position == null) {
      return;
    }
    if (hasTurn.compareAndSet(false, true)) {
      backend.turns.request(turn, position);
    } else {
      backend.turns.move(turn, position);
    }
  }

  private void takeTurn() {
    // Set before the check below, so that the acquire's end either sees this or prevents the call.
    notified = new CompletableFuture<>();
    try {
      QueuePosition position = undelivered.getAndSet(null);
      if (position != null && !call.ended.isDone() && !isSettled.get()) {
        call.options.onQueued.accept(position);
      }
    } catch (Throwable e) {
      if (!result.completeExceptionally(e)) {
        backend.reporter.warn("onQueued failed after its acquire had ended", e);
      }
    } finally {
      notified.complete(null);
      backend.turns.end(turn);
      hasTurn.set(false);
    }
    requestTurn();
  }

  private void onEnded() {
    if (call.error != null) {
      report(call.error.outcome());
    }
    var running = notified;
    if (call.options.onQueued != null) {
      running.thenRun(() -> backend.turns.withdraw(turn));
    }
    if (!running.isDone()) {
      backend.workers.schedule(Limits.ON_QUEUED_GRACE_NS, () -> executor.execute(this::deliver));
    }
    running.thenRunAsync(this::deliver, executor);
  }

  private void deliver() {
    if (isSettled.getAndSet(true)) {
      return;
    }
    try {
      Ticket ticket = claim();
      report(Outcome.ACQUIRED);
      if (!result.complete(ticket)) {
        ticket.releaseAsync();
      }
    } catch (Throwable e) {
      report(e instanceof TicketingException known ? known.outcome() : Outcome.CANCELED);
      backend.abandon(call);
      result.completeExceptionally(e);
    }
  }

  private Ticket claim() {
    call.throwIfFailed();
    var ticket = new Ticket(backend, call.keys, call.grant);
    Duration left = ticket.timeLeft();
    if (left.isZero() || left.compareTo(call.options.minWork) < 0) {
      throw new NotAcquiredException(
          Outcome.LEASE_TOO_SHORT,
          "only " + left.toMillis() + " ms of the lease were left; use a longer lease");
    }
    if (!backend.unclaimed.remove(call)) {
      throw new NotAcquiredException(Outcome.CLOSED);
    }
    return ticket;
  }

  /** Returns false if it is too late. */
  private boolean giveUp() {
    if (isSettled.getAndSet(true)) {
      return false;
    }
    report(Outcome.CANCELED);
    backend.abandon(call);
    return true;
  }

  private void report(Outcome outcome) {
    if (!isReported.getAndSet(true)) {
      var wait = Duration.ofNanos(Driver.now() - startedAt);
      backend.reporter.report(new Event.AcquireEnded(call.keys.names(), outcome, wait));
    }
  }

  /**
   * The acquire's future, or a stage that depends on it. Completing one early cancels the acquire,
   * because the code that would release the ticket may never run.
   */
  private final class Promise<T> extends CompletableFuture<T> {
    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
      return new Promise<>();
    }

    @Override
    public Executor defaultExecutor() {
      return backend.workers;
    }

    @Override
    public boolean complete(T value) {
      return settle(() -> super.complete(value));
    }

    @Override
    public boolean completeExceptionally(Throwable error) {
      return settle(() -> super.completeExceptionally(error));
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
      if (!isDone()) {
        completeExceptionally(
            new CancellationException(backend.explain("the acquire was canceled")));
      }
      return isCancelled();
    }

    /** Gives up first, because the completion runs callbacks, which may block. */
    private boolean settle(BooleanSupplier completion) {
      boolean hasGivenUp = giveUp();
      boolean isFirst = completion.getAsBoolean();
      if (hasGivenUp) {
        result.cancel(false);
      }
      return isFirst;
    }
  }
}
