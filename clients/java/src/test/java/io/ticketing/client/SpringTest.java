package io.ticketing.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import example.SeatService;
import example.SeatService.SeatTakenException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

class SpringTest extends ServerFixture {
  @EnableTransactionManagement
  static class Transactions {}

  private final String seat = key.substring("seat/".length());
  private final JdbcTemplate jdbc =
      new JdbcTemplate(new DriverManagerDataSource("jdbc:h2:mem:" + seat + ";DB_CLOSE_DELAY=-1"));
  private final List<Boolean> heldAtCommit = new CopyOnWriteArrayList<>();
  private final DataSourceTransactionManager manager =
      new DataSourceTransactionManager(jdbc.getDataSource()) {
        @Override
        protected void doCommit(DefaultTransactionStatus status) {
          super.doCommit(status);
          heldAtCommit.add(isHeld());
        }
      };
  private final TransactionTemplate transaction = new TransactionTemplate(manager);
  private SeatService service;

  @BeforeEach
  void startSpring() throws InterruptedException {
    client.awaitReady(Duration.ofMinutes(1));
    jdbc.execute("CREATE TABLE seats (seat text, buyer text, domain text, fence bigint)");
    for (String name : List.of(seat, "other")) {
      jdbc.update("INSERT INTO seats VALUES (?, NULL, ?, 0)", name, client.domain().orElseThrow());
    }
    var context = new AnnotationConfigApplicationContext();
    context.register(Transactions.class);
    context.registerBean(DataSourceTransactionManager.class, () -> manager);
    context.registerBean(SeatService.class, client, jdbc);
    context.refresh();
    service = context.getBean(SeatService.class);
  }

  @Test
  void lockIsHeldUntilAfterTheCommit() throws Exception {
    service.sell(List.of(seat), "ada");
    assertEquals(List.of(true), heldAtCommit);
    assertFalse(isHeld());
    assertThrows(SeatTakenException.class, () -> service.sell(List.of(seat), "bob"));
  }

  @Test
  void tryWithResourcesUnlocksTooEarly() {
    transaction.executeWithoutResult(
        status -> {
          try (var ticket = client.acquireAsync(key, OPTIONS).join()) {
            jdbc.update("UPDATE seats SET fence = ?", ticket.token());
          }
        });
    assertEquals(List.of(false), heldAtCommit);
  }

  @Test
  void lockIsHeldUntilAnOuterTransactionRollsBack() throws Exception {
    var outer = manager.getTransaction(transaction);
    service.sell(List.of(seat), "ada");
    assertTrue(isHeld());
    manager.rollback(outer);
    assertFalse(isHeld());
    service.sell(List.of(seat), "bob");
  }

  @Test
  void staleTokenIsRejected() throws Exception {
    jdbc.update("UPDATE seats SET fence = ?", Long.MAX_VALUE);
    assertThrows(SeatTakenException.class, () -> service.sell(List.of(seat), "ada"));
  }

  @Test
  void missingTransactionLeaksNoLock() {
    assertThrows(
        IllegalStateException.class,
        () -> new SeatService(client, jdbc).sell(List.of(seat), "ada"));
    assertFalse(isHeld());
  }

  @Test
  void buyersWithOppositeOrdersDoNotDeadlock() throws Exception {
    var blocker = client.acquire(List.of(key, "seat/other"), OPTIONS);
    var sales = new ArrayList<FutureTask<Boolean>>();
    for (var seats : List.of(List.of(seat, "other"), List.of("other", seat))) {
      var sale =
          new FutureTask<>(
              () -> {
                try {
                  service.sell(seats, "ada");
                  return true;
                } catch (SeatTakenException e) {
                  return false;
                }
              });
      sales.add(sale);
      new Thread(sale).start();
    }
    // Both wait for the same key, so neither can hold a seat that the other needs.
    while (countWaiters() < 2) {
      Thread.sleep(10);
    }
    blocker.close();
    assertTrue(sales.get(0).get() ^ sales.get(1).get());
  }

  @Test
  void orderWithASoldSeatIsRolledBack() throws Exception {
    service.sell(List.of("other"), "ada");
    assertThrows(SeatTakenException.class, () -> service.sell(List.of(seat, "other"), "bob"));
    service.sell(List.of(seat), "eve");
  }

  @Test
  void secondAcquireInATransactionIsRefused() throws Exception {
    var outer = manager.getTransaction(transaction);
    service.sell(List.of(seat), "ada");
    assertThrows(IllegalStateException.class, () -> service.sell(List.of("other"), "ada"));
    manager.rollback(outer);
  }

  @Test
  void committedSaleSucceedsAlthoughItsLockWasLost() throws Exception {
    var outer = manager.getTransaction(transaction);
    service.sell(List.of(seat), "ada");
    assertTrue(
        client.release(key, jdbc.queryForObject("SELECT max(fence) FROM seats", Long.class)));
    manager.commit(outer);
    assertThrows(SeatTakenException.class, () -> service.sell(List.of(seat), "bob"));
  }

  @Test
  void lossBeforeTheCommitIsSafeToRetry() throws Exception {
    var outer = manager.getTransaction(transaction);
    service.sell(List.of(seat), "ada");
    // A release leaves no time, like an expiry, without a wait of 30 s.
    var unlock = TransactionSynchronizationManager.getSynchronizations().get(0);
    ((Ticket) new DirectFieldAccessor(unlock).getPropertyValue("ticket")).release();
    assertThrows(SeatService.RolledBackException.class, () -> manager.commit(outer));
    service.sell(List.of(seat), "ada");
  }

  private int countWaiters() throws Exception {
    var ahead = new CompletableFuture<Integer>();
    var probe =
        client.acquireAsync(
            key, OPTIONS.withOnQueued(position -> ahead.complete(position.ahead())));
    int count = ahead.get();
    probe.cancel(false);
    return count;
  }

  private boolean isHeld() {
    try {
      client.acquireAsync(key, OPTIONS.withWait(Duration.ZERO)).join().close();
      return false;
    } catch (CompletionException e) {
      assertEquals(Outcome.HELD, ((NotAcquiredException) e.getCause()).outcome());
      return true;
    }
  }
}
