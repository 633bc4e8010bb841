package io.ticketing.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import io.ticketing.client.Turns.Turn;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** The pacing of callbacks, in virtual time. */
class TurnsTest {
  private static final int BACK = Limits.FRONT_WAITERS;

  private final List<Turn> waiters = new ArrayList<>();
  private final List<Integer> running = new ArrayList<>();
  private long now;
  private long timerAt;
  private Runnable timer;
  private final Turns turns =
      new Turns(
          () -> now,
          (delayNs, task) -> {
            timerAt = now + delayNs;
            timer = task;
            return new CompletableFuture<>();
          });

  private void request(int count, int ahead) {
    for (int i = 0; i < count; i++) {
      int number = waiters.size();
      waiters.add(new Turn(Runnable::run, () -> running.add(number)));
      turns.request(waiters.get(number), position(ahead));
    }
  }

  private static QueuePosition position(int ahead) {
    return new QueuePosition(ahead, Optional.empty());
  }

  private void endCallbacksAfter(long ms) {
    now += Duration.ofMillis(ms).toNanos();
    var ended = List.copyOf(running);
    running.clear();
    ended.forEach(number -> turns.end(waiters.get(number)));
  }

  /** Returns the milliseconds until then. */
  private long runTimer() {
    long delayNs = timerAt - now;
    now = timerAt;
    timer.run();
    return Duration.ofNanos(delayNs).toMillis();
  }

  @Test
  void burstsArePausedAndGrowWhileTheirCallbacksOverlap() {
    request(1_000, 0);
    var sizes = new ArrayList<Integer>();
    for (long ms : new long[] {200, 200, 200, 200, 200, 400, 400, 400, 400, 600}) {
      endCallbacksAfter(ms);
      assertEquals(List.of(), running);
      assertEquals(ms, runTimer());
      sizes.add(running.size());
    }
    assertEquals(List.of(16, 32, 64, 128, 128, 64, 32, 16, 8, 8), sizes);
  }

  @Test
  void theFrontOfAQueueAlternatesWithTheBack() {
    request(100, BACK);
    turns.move(waiters.get(8), position(BACK));
    turns.move(waiters.get(98), position(BACK - 1));
    turns.move(waiters.get(99), position(BACK - 1));
    endCallbacksAfter(0);
    assertEquals(List.of(98, 8, 99, 9, 10, 11), running.subList(0, 6));
  }

  @Test
  void stuckCallbacksAreJoinedByOneAtATime() {
    request(100, 0);
    for (int count : new int[] {9, 10, 11}) {
      assertEquals(2_000, runTimer() + runTimer());
      assertEquals(count, running.size());
    }
    endCallbacksAfter(0);
    assertEquals(1_000, runTimer());
  }

  @Test
  void aWithdrawnTurnIsNeitherAwaitedNorGivenAgain() {
    request(10, 0);
    running.remove(0);
    turns.withdraw(waiters.get(0));
    turns.withdraw(waiters.get(8));
    turns.request(waiters.get(0), position(0));
    endCallbacksAfter(0);
    assertEquals(List.of(9), running);
    endCallbacksAfter(0);
    assertEquals(List.of(), running);
  }
}
