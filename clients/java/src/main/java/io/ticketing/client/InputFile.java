package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.io.IOException;
import java.nio.file.AccessDeniedException;
import java.nio.file.FileSystemException;
import java.nio.file.Files;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.function.Function;

/** Reads the files that configure a client. */
final class InputFile {
  private InputFile() {}

  /** Reads a file, which may be a pipe. Errors, including those of the parser, name the file. */
  static <T> T parse(String setting, Path path, Function<byte[], T> parser) {
    try {
      return parser.apply(read(path));
    } catch (IOException e) {
      // The exception has no cause, because that would quote the path.
      throw new InvalidArgumentException(
          setting + " " + Redaction.of(path.toString()) + ": " + reasonOf(e));
    } catch (InvalidArgumentException e) {
      throw new InvalidArgumentException(setting + " " + path + ": " + e.getMessage());
    }
  }

  private static byte[] read(Path path) throws IOException {
    try (var in = Files.newInputStream(path)) {
      // In some JDKs, the overload that allocates the array seeks, which fails on a pipe.
      byte[] buffer = new byte[Limits.FILE_MAX_BYTES + 1];
      int length = in.readNBytes(buffer, 0, buffer.length);
      check(
          length <= Limits.FILE_MAX_BYTES,
          "the file is larger than the limit of %d MiB",
          Limits.FILE_MAX_BYTES >> 20);
      return Arrays.copyOf(buffer, length);
    }
  }

  private static String reasonOf(IOException error) {
    if (error instanceof NoSuchFileException) {
      return "no such file";
    }
    if (error instanceof AccessDeniedException) {
      return "permission denied";
    }
    return error instanceof FileSystemException named ? named.getReason() : error.getMessage();
  }
}
