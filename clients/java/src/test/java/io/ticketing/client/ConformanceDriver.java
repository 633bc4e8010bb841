package io.ticketing.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.PrintStream;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * The driver for the conformance suite: {@code ConformanceDriver blocking|async|fake CLIENT_TOML}.
 */
final class ConformanceDriver {
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
  private static final String HOOK = System.getenv().getOrDefault("DRIVER_HOOK", "");
  private static final RuntimeException WORK_FAILED = new RuntimeException("the work failed");
  private static final AcquireOptions PAIR =
      AcquireOptions.ofLease(Duration.ofSeconds(30)).withWait(Duration.ofSeconds(30));

  private final Map<String, Ticket> tickets = new ConcurrentHashMap<>();
  private final Map<String, Runnable> cancels = new HashMap<>();
  private final Map<String, CompletableFuture<String>> finishes = new HashMap<>();
  private final FakeServer fake = new FakeServer();
  private final TicketingClient client;
  private final boolean isBlocking;

  private ConformanceDriver(String api, Path config) {
    isBlocking = api.equals("blocking");
    Consumer<Event> hook = HOOK.isEmpty() ? event -> {} : ConformanceDriver::onEvent;
    client =
        api.equals("fake")
            ? fake.client(hook)
            : TicketingClient.fromConfigFile(config).onEvent(hook).connect();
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
    Ticket ticket = fields.length > 2 ? tickets.get(fields[2]) : null;
    try {
      switch (fields[1]) {
        case "acquire", "scope" -> acquire(id, fields);
        case "finish" -> finishes.get(fields[2]).complete(fields[3]);
        case "cancel" -> cancels.getOrDefault(fields[2], () -> {}).run();
        case "release" -> release(id, ticket::release, ticket::releaseAsync);
        case "dismiss" ->
            dismiss(
                id,
                ticket,
                millis(fields[3]),
                fields[4],
                List.of(fields).subList(5, fields.length));
        case "reopen" -> {
          var keys = List.of(fields).subList(3, fields.length);
          release(
              id,
              () -> keys.isEmpty() ? ticket.releaseAndReopen() : ticket.releaseAndReopen(keys),
              () ->
                  keys.isEmpty()
                      ? ticket.releaseAndReopenAsync()
                      : ticket.releaseAndReopenAsync(keys));
        }
        case "release_token" -> {
          var keys = List.of(fields).subList(3, fields.length);
          long token = Long.parseUnsignedLong(fields[2]);
          release(id, () -> client.release(keys, token), () -> client.releaseAsync(keys, token));
        }
        case "detach" -> {
          ticket.detach();
          emit(id, "detached");
        }
        case "forget" -> {
          tickets.remove(fields[2]);
          cancels.remove(fields[2]);
          CompletableFuture.runAsync(System::gc).thenRun(() -> emit(id, "done"));
        }
        case "fail_next" -> {
          fake.failNext(
              fields[2].equals("indeterminate")
                  ? new IndeterminateException("scripted")
                  : new NotAcquiredException(Outcome.valueOf(fields[2].toUpperCase(Locale.ROOT))));
          emit(id, "done");
        }
        case "lose" -> {
          fake.lose(fields[2]);
          emit(id, "done");
        }
        case "ending" -> {
          ticket
              .ending(millis(fields[3]))
              .thenRun(() -> emit(id, "ending", ticket.timeLeft().toMillis()));
        }
        case "try_config" ->
            report(id, spawn(id, () -> tryConfig(Path.of(fields[2]))), done -> emit(id, "done"));
        case "pairs" -> pairs(id, Integer.parseInt(fields[2]), millis(fields[3]));
        case "crowd" -> crowd(id, fields);
        case "close" ->
            spawn(id, Executors.callable(client::close)).thenRun(() -> emit(id, "closed"));
        default -> throw new IllegalArgumentException("unknown command " + fields[1]);
      }
    } catch (InvalidArgumentException e) {
      emitError(id, e);
    }
  }

  private void acquire(String id, String[] fields) {
    var args = List.of(fields).subList(2, fields.length);
    var options =
        parseOptions(args)
            .withOnQueued(
                args.get(3).contains("on_queued") ? position -> emitPosition(id, position) : null);
    var keys = parseKeys(args);
    if (fields[1].equals("scope")) {
      scope(id, keys, options);
    } else {
      report(
          id,
          call(id, () -> client.acquire(keys, options), () -> client.acquireAsync(keys, options)),
          ticket -> keep(id, ticket));
    }
  }

  private static Object tryConfig(Path config) throws InterruptedException {
    try (var other = TicketingClient.fromConfigFile(config).connect()) {
      return other.acquire("k", PAIR).release();
    }
  }

  private void crowd(String id, String[] fields) {
    var args = List.of(fields).subList(4, fields.length);
    var crowd = new Crowd(client, parseOptions(args), args.get(3), millis(fields[3]));
    cancels.put(id, crowd::cancel);
    crowd.summary.thenAccept(summary -> emit(id, "crowd", summary));
    crowd.start(Integer.parseInt(fields[2]), parseKeys(args), isBlocking);
  }

  private void pairs(String id, int tasks, Duration length) {
    long end = System.nanoTime() + length.toNanos();
    var total = CompletableFuture.completedFuture(0L);
    for (int task = 0; task < tasks; task++) {
      String key = "pairs/" + task;
      var count =
          isBlocking
              ? spawn(id, () -> repeatPairs(key, end))
              : repeatPairsAsync(key, end, 0, new CompletableFuture<>());
      total = total.thenCombine(count, Long::sum);
    }
    report(id, total, pairs -> emit(id, "pairs", pairs));
  }

  private long repeatPairs(String key, long end) throws InterruptedException {
    long pairs = 0;
    for (; System.nanoTime() - end < 0; pairs++) {
      client.acquire(key, PAIR).release();
    }
    return pairs;
  }

  private CompletableFuture<Long> repeatPairsAsync(
      String key, long end, long pairs, CompletableFuture<Long> result) {
    client
        .acquireAsync(key, PAIR)
        .thenCompose(Ticket::releaseAsync)
        .whenComplete(
            (wasCurrent, error) -> {
              if (error != null) {
                result.completeExceptionally(error);
              } else if (System.nanoTime() - end < 0) {
                repeatPairsAsync(key, end, pairs + 1, result);
              } else {
                result.complete(pairs + 1);
              }
            });
    return result;
  }

  private void dismiss(
      String id, Ticket ticket, Duration duration, String reason, List<String> keys) {
    if (keys.isEmpty()) {
      release(
          id,
          () -> ticket.releaseAndDismiss(reason, duration),
          () -> ticket.releaseAndDismissAsync(reason, duration));
    } else {
      release(
          id,
          () -> ticket.releaseAndDismiss(keys, reason, duration),
          () -> ticket.releaseAndDismissAsync(keys, reason, duration));
    }
  }

  private void scope(String id, Map<String, Mode> keys, AcquireOptions options) {
    var finish = finishes.computeIfAbsent(id, key -> new CompletableFuture<>());
    Function<Ticket, CompletableFuture<Void>> work =
        ticket -> {
          keep(id, ticket);
          return finish.thenAccept(
              result -> {
                if (!result.equals("ok")) {
                  throw WORK_FAILED;
                }
              });
        };
    Callable<Void> blocking =
        () -> {
          try (var ticket = client.acquire(keys, options)) {
            return work.apply(ticket).join();
          }
        };
    report(
        id,
        call(id, blocking, () -> client.withLockAsync(keys, options, work)),
        nothing -> emit(id, "done"));
  }

  private void keep(String id, Ticket ticket) {
    tickets.put(id, ticket);
    emit(
        id,
        "acquired",
        Long.toUnsignedString(ticket.token()),
        ticket.timeLeft().toMillis(),
        ticket.domain());
  }

  private <T> CompletableFuture<T> call(
      String id, Callable<T> blocking, Supplier<CompletableFuture<T>> async) {
    var result = isBlocking ? spawn(id, blocking) : async.get();
    cancels.putIfAbsent(id, () -> result.cancel(false));
    return result;
  }

  private void release(
      String id, Callable<Boolean> blocking, Supplier<CompletableFuture<Boolean>> async) {
    var result = call(id, blocking, async);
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
            emitError(id, error instanceof CompletionException ? error.getCause() : error);
          }
        });
  }

  private static AcquireOptions parseOptions(List<String> args) {
    return AcquireOptions.ofLease(millis(args.get(1)))
        .withWait(millis(args.get(0)))
        .withMinWork(millis(args.get(2)))
        .withDismissible(args.get(3).contains("dismissible"));
  }

  private static Map<String, Mode> parseKeys(List<String> args) {
    // This map keeps duplicate keys, for the library to reject.
    var keys = new IdentityHashMap<String, Mode>();
    for (int i = 4; i < args.size(); i += 2) {
      keys.put(args.get(i + 1), mode(args.get(i)));
    }
    return keys;
  }

  private static Duration millis(String field) {
    return Duration.ofMillis(Long.parseLong(field));
  }

  private static Mode mode(String field) {
    return switch (field) {
      case "exclusive" -> Mode.EXCLUSIVE;
      case "shared" -> Mode.SHARED;
      default -> Mode.permits(Integer.parseInt(field));
    };
  }

  private static void onEvent(Event event) {
    if (event instanceof Event.AcquireEnded e) {
      emit(
          "hook",
          "acquire_ended",
          e.outcome(),
          e.waitTime().toMillis(),
          String.join("\t", e.keys()));
    } else if (event instanceof Event.LockEnded e) {
      emit("hook", "lock_ended", e.outcome(), e.holdTime().toMillis(), String.join("\t", e.keys()));
    } else if (event instanceof Event.Connected e) {
      emit("hook", "connected", e.address());
    } else if (event instanceof Event.Disconnected e) {
      emit("hook", "disconnected", e.address(), e.cause());
    }
    if (HOOK.equals("throw")) {
      throw new AssertionError("the hook failed");
    } else if (HOOK.equals("block")) {
      new Semaphore(0).acquireUninterruptibly();
    }
  }

  static Object kindOf(Throwable error) {
    if (error instanceof TicketingException e) {
      return e.outcome();
    }
    if (error instanceof InterruptedException || error instanceof CancellationException) {
      return Outcome.CANCELED;
    }
    return error == WORK_FAILED ? "work_failed" : error.getClass().getName();
  }

  private static void emitPosition(String id, QueuePosition position) {
    var waitMs = position.estimatedWait().map(wait -> Long.toString(wait.toMillis()));
    emit(id, "queued", position.ahead(), waitMs.orElse(""));
  }

  private static void emitError(String id, Throwable error) {
    if (error instanceof DismissedException e) {
      emit(id, "error", e.outcome(), e.key(), e.reason());
    } else {
      emit(id, "error", kindOf(error), String.valueOf(error.getMessage()).replaceAll("\\s", " "));
    }
  }

  private static void emit(Object... fields) {
    OUT.println(Stream.of(fields).map(String::valueOf).collect(Collectors.joining("\t")));
  }
}
