package io.ticketing.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import example.SeatService;
import io.ticketing.client.NotAcquiredException.Reason;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletionException;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionTemplate;

class SpringTest extends ServerFixture {
  @EnableTransactionManagement
  static class Transactions {}

  private final String seat = key.substring("seat/".length());
  private final JdbcTemplate jdbc =
      new JdbcTemplate(new DriverManagerDataSource("jdbc:h2:mem:" + seat + ";DB_CLOSE_DELAY=-1"));
  private final List<Boolean> heldAtCommit = new ArrayList<>();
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
  void startSpring() {
    jdbc.execute("CREATE TABLE seats (seat text, buyer text, domain text, fence bigint)");
    jdbc.update("INSERT INTO seats VALUES (?, NULL, ?, 0)", seat, client.domain());
    var context = new AnnotationConfigApplicationContext();
    context.register(Transactions.class);
    context.registerBean(DataSourceTransactionManager.class, () -> manager);
    context.registerBean(SeatService.class, client, jdbc);
    context.refresh();
    service = context.getBean(SeatService.class);
  }

  @Test
  void lockIsHeldUntilAfterTheCommit() throws Exception {
    assertTrue(service.sell(seat, "ada"));
    assertEquals(List.of(true), heldAtCommit);
    assertFalse(isHeld());
    assertFalse(service.sell(seat, "bob"));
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
    assertTrue(service.sell(seat, "ada"));
    assertTrue(isHeld());
    manager.rollback(outer);
    assertFalse(isHeld());
    assertTrue(service.sell(seat, "bob"));
  }

  @Test
  void staleTokenIsRejected() throws Exception {
    jdbc.update("UPDATE seats SET fence = ?", Long.MAX_VALUE);
    assertFalse(service.sell(seat, "ada"));
  }

  @Test
  void missingTransactionLeaksNoLock() {
    assertThrows(
        IllegalStateException.class, () -> new SeatService(client, jdbc).sell(seat, "ada"));
    assertFalse(isHeld());
  }

  private boolean isHeld() {
    try {
      client.acquireAsync(key, OPTIONS.withWait(Duration.ZERO)).join().close();
      return false;
    } catch (CompletionException e) {
      assertEquals(Reason.BUSY, ((NotAcquiredException) e.getCause()).reason());
      return true;
    }
  }
}
