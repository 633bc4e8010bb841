package io.ticketing.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.PrintStream;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.function.Consumer;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** The driver for the conformance suite: {@code ConformanceDriver blocking|async CLIENT_TOML}. */
final class ConformanceDriver {
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);

  private final Map<String, Ticket> tickets = new ConcurrentHashMap<>();
  private final Map<String, Runnable> cancels = new HashMap<>();
  private final TicketingClient client;
  private final boolean isBlocking;

  private ConformanceDriver(String api, Path config) {
    isBlocking = api.equals("blocking");
    // One thread keeps the events in order.
    client =
        TicketingClient.fromConfigFile(config)
            .executor(Executors.newSingleThreadExecutor())
            .connect();
  }

  public static void main(String[] args) {
    try {
      var driver = new ConformanceDriver(args[0], Path.of(args[1]));
      emit("0", "started");
      // BufferedReader would also split at a CR inside a key.
      new Scanner(System.in, UTF_8)
          .useDelimiter("\n")
          .forEachRemaining(line -> driver.execute(line.split("\t", -1)));
    } catch (InvalidArgumentException e) {
      emitError("0", e);
    }
    System.exit(0);
  }

  private void execute(String[] fields) {
    String id = fields[0];
    try {
      switch (fields[1]) {
        case "acquire" -> acquire(id, fields);
        case "cancel" -> cancels.getOrDefault(fields[2], () -> {}).run();
        case "release" -> release(id, tickets.get(fields[2]));
        case "ending" -> {
          Ticket ticket = tickets.get(fields[2]);
          ticket
              .ending(millis(fields[3]))
              .thenRun(() -> emit(id, "ending", ticket.timeLeft().toMillis()));
        }
        case "close" ->
            spawn(id, Executors.callable(client::close)).thenRun(() -> emit(id, "closed"));
        default -> throw new IllegalArgumentException("unknown command " + fields[1]);
      }
    } catch (InvalidArgumentException e) {
      emitError(id, e);
    }
  }

  private void acquire(String id, String[] fields) {
    var options =
        AcquireOptions.ofLease(millis(fields[3]))
            .withWait(millis(fields[2]))
            .withMinWork(millis(fields[4]))
            .withQueueListener(ahead -> emit(id, "queued", ahead));
    var keys = List.of(fields).subList(5, fields.length);
    var result =
        isBlocking
            ? spawn(id, () -> client.acquire(keys, options))
            : client.acquireAsync(keys, options);
    cancels.putIfAbsent(id, () -> result.cancel(false));
    report(
        id,
        result,
        ticket -> {
          tickets.put(id, ticket);
          emit(id, "acquired", Long.toUnsignedString(ticket.token()), ticket.timeLeft().toMillis());
        });
  }

  private void release(String id, Ticket ticket) {
    var result = isBlocking ? spawn(id, ticket::release) : ticket.releaseAsync();
    report(id, result, wasCurrent -> emit(id, wasCurrent ? "released" : "not_current"));
  }

  private <T> CompletableFuture<T> spawn(String id, Callable<T> task) {
    var result = new CompletableFuture<T>();
    var thread =
        new Thread(
            () -> {
              try {
                result.complete(task.call());
              } catch (Exception e) {
                result.completeExceptionally(e);
              }
            });
    cancels.put(id, thread::interrupt);
    thread.start();
    return result;
  }

  private static <T> void report(String id, CompletableFuture<T> result, Consumer<T> onSuccess) {
    result.whenComplete(
        (value, error) -> {
          if (error == null) {
            onSuccess.accept(value);
          } else {
            emitError(id, error);
          }
        });
  }

  private static Duration millis(String field) {
    return Duration.ofMillis(Long.parseLong(field));
  }

  private static String kindOf(Throwable error) {
    if (error instanceof NotAcquiredException e) {
      return switch (e.reason()) {
        case NOT_CONNECTED, NO_LEADER, CLIENT_FULL -> "unavailable";
        default -> e.reason().name().toLowerCase(Locale.ROOT);
      };
    }
    return switch (error.getClass().getSimpleName()) {
      case "IndeterminateException" -> "indeterminate";
      case "InvalidArgumentException" -> "invalid_argument";
      case "UnconfirmedReleaseException" -> "unconfirmed";
      case "InterruptedException", "CancellationException" -> "canceled";
      default -> error.getClass().getName();
    };
  }

  private static void emitError(String id, Throwable error) {
    emit(id, "error", kindOf(error), String.valueOf(error.getMessage()).replaceAll("\\s", " "));
  }

  private static void emit(Object... fields) {
    OUT.println(Stream.of(fields).map(String::valueOf).collect(Collectors.joining("\t")));
  }
}
