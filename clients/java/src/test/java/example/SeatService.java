package example;

import io.ticketing.client.AcquireOptions;
import io.ticketing.client.LockLostException;
import io.ticketing.client.Ticket;
import io.ticketing.client.TicketingClient;
import java.time.Duration;
import java.util.List;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.Assert;

/** Sells seats in Spring transactions. The table is the one in {@code docs/guide/fencing.md}. */
@Service
public class SeatService {
  /** A seat is sold, or a newer lock holder has written to it. */
  public static class SeatTakenException extends RuntimeException {
    private static final long serialVersionUID = 1;

    SeatTakenException(String seat) {
      super("seat " + seat + " is taken");
    }
  }

  /** The lease ended before the commit and the sale rolled back, so retrying is safe. */
  public static class RolledBackException extends RuntimeException {
    private static final long serialVersionUID = 1;

    RolledBackException(LockLostException cause) {
      super("the lease expired, so the transaction rolled back", cause);
    }
  }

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

  /**
   * Sells up to 16 seats, all or none. Call it once per transaction.
   *
   * @throws RolledBackException if the lease ended before the commit
   */
  @Transactional(rollbackFor = InterruptedException.class)
  public void sell(List<String> seats, String buyer) throws InterruptedException {
    Ticket ticket = lockForTransaction(seats.stream().map(seat -> "seat/" + seat).toList());
    for (String seat : seats) {
      if (jdbc.update(SELL, buyer, ticket.token(), seat, ticket.domain(), ticket.token()) != 1) {
        throw new SeatTakenException(seat);
      }
    }
  }

  /**
   * Holds the lock until the transaction has committed or rolled back. Spring commits after the
   * method returns, so try-with-resources would let the next holder read the old row.
   */
  private Ticket lockForTransaction(List<String> keys) throws InterruptedException {
    Assert.state(
        TransactionSynchronizationManager.isSynchronizationActive(), "no transaction is active");
    // One key set cannot deadlock with another, but two acquires in a row can.
    Assert.state(
        TransactionSynchronizationManager.getSynchronizations().stream()
            .noneMatch(Unlock.class::isInstance),
        "this transaction already holds locks; take all of its keys in one call");
    Ticket ticket = locks.acquire(keys, OPTIONS);
    TransactionSynchronizationManager.registerSynchronization(new Unlock(ticket));
    return ticket;
  }

  private record Unlock(Ticket ticket) implements TransactionSynchronization {
    /** This is the last chance to roll back. */
    @Override
    public void beforeCommit(boolean readOnly) {
      if (ticket.timeLeft().isZero()) {
        throw new RolledBackException(new LockLostException(ticket.keys()));
      }
    }

    @Override
    public void afterCompletion(int status) {
      try {
        ticket.close();
      } catch (LockLostException e) {
        // The fence has decided the sale, so a commit stands.
        System.getLogger(SeatService.class.getName()).log(System.Logger.Level.WARNING, e);
      }
    }
  }
}
