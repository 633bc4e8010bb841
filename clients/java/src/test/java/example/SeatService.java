package example;

import io.ticketing.client.AcquireOptions;
import io.ticketing.client.Ticket;
import io.ticketing.client.TicketingClient;
import java.time.Duration;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.Assert;

/** Sells seats in Spring transactions. The table is the one in {@code docs/guide/fencing.md}. */
@Service
public class SeatService {
  private static final AcquireOptions OPTIONS =
      AcquireOptions.ofLease(Duration.ofSeconds(30)).withWait(Duration.ofSeconds(60));
  private static final String SELL =
      """
      UPDATE seats SET buyer = ?, fence = ?
       WHERE seat = ? AND domain = ? AND fence < ? AND buyer IS NULL
      """;

  private final TicketingClient locks;
  private final JdbcTemplate jdbc;

  public SeatService(TicketingClient locks, JdbcTemplate jdbc) {
    this.locks = locks;
    this.jdbc = jdbc;
  }

  /** Returns false if the seat is sold, or if a newer lock holder has written to it. */
  @Transactional(rollbackFor = InterruptedException.class)
  public boolean sell(String seat, String buyer) throws InterruptedException {
    Ticket ticket = lockForTransaction("seat/" + seat);
    return jdbc.update(SELL, buyer, ticket.token(), seat, ticket.domain(), ticket.token()) == 1;
  }

  /**
   * Holds the lock until the transaction has committed or rolled back. Spring commits after the
   * method returns, so try-with-resources would let the next holder read the old row.
   */
  private Ticket lockForTransaction(String key) throws InterruptedException {
    Assert.state(
        TransactionSynchronizationManager.isSynchronizationActive(), "no transaction is active");
    Ticket ticket = locks.acquire(key, OPTIONS);
    TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override
          public void afterCompletion(int status) {
            ticket.close();
          }
        });
    return ticket;
  }
}
