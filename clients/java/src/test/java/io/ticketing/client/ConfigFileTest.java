package io.ticketing.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class ConfigFileTest {
  @TempDir Path dir;

  @Test
  void parsesCommentsEscapesAndMultilineArrays() throws IOException {
    Files.writeString(dir.resolve("a\"#$b"), "0123456789abcdef\r\n");
    var settings =
        load(
            """
        "connect" = [ # one server
          '[::1]:5225',
        ]\r
        token_file = "\\u0061\\"#\\U00000024b" # relative
        resume=true""");
    assertEquals("single:[::1]:5225", settings.domain());
    assertEquals("0123456789abcdef", new String(settings.token(), UTF_8));
    assertTrue(settings.resume());
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "secret",
        "token = 'secret'",
        "identity = 'secret",
        "identity = \"\\secret\"",
        "identity = 'a' secret",
        "connect = 'secret'",
        "connect = ['a' 'secret']",
        "connect = [",
        "resume = true"
      })
  void errorsNameTheLineWithoutQuotingIt(String line) {
    var error = assertThrows(InvalidArgumentException.class, () -> load("resume = true\n" + line));
    assertTrue(error.getMessage().contains("client.toml, line 2"), error.getMessage());
    assertFalse(error.getMessage().contains("secret"));
  }

  private Settings load(String text) throws IOException {
    return ConfigFile.load(Files.writeString(dir.resolve("client.toml"), text)).settings();
  }
}
