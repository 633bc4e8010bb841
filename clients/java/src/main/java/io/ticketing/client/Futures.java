package io.ticketing.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;

/** Keeps the application's code off the client's threads. */
final class Futures {
  private Futures() {}

  /**
   * Runs {@code task} unless {@code result} is done, and fails {@code result} if the task throws or
   * is rejected. Unlike the async methods of {@link CompletableFuture}, this never replaces a small
   * common pool with a thread per task.
   */
  static void run(Executor executor, CompletableFuture<?> result, Runnable task) {
    guard(result, () -> executor.execute(() -> guard(result, task)));
  }

  private static void guard(CompletableFuture<?> result, Runnable task) {
    try {
      if (!result.isDone()) {
        task.run();
      }
    } catch (Throwable e) {
      result.completeExceptionally(e);
    }
  }
}
