package io.ticketing.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.annotation.JsonAutoDetect.Visibility;
import com.fasterxml.jackson.annotation.PropertyAccessor;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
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
  void parsesCommentsEscapesAndMultilineArrays() throws Exception {
    Files.writeString(dir.resolve("a\"#$b"), "0123456789abcdef\r\n");
    var settings =
        load(
            """
        "connect" = [ # one server
          '[::1]:5225',
        ]\r
        token_file = "\\u0061\\"#\\U00000024b" # relative
        resume=true""");
    assertEquals("[[::1]:5225]", settings.addresses().toString());
    assertArrayEquals(
        new Secret("0123456789abcdef".getBytes(UTF_8)).newMac().doFinal(),
        settings.token().newMac().doFinal());
    assertTrue(settings.resume());
  }

  @Test
  void ignoresAByteOrderMark() throws IOException {
    assertTrue(load("\uFEFFresume = true\nconnect = ['localhost:1']").resume());
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "secret",
        "aBase64secretWithPadding==",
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
    assertTrue(error.getMessage().contains("client.toml: line 2"), error.getMessage());
    assertFalse(error.getMessage().contains("secret"));
  }

  @Test
  void errorDoesNotQuoteThePasswordOfAUrl() {
    String url = "tcp://shop:secret@localhost:1";
    var error = assertThrows(InvalidArgumentException.class, () -> TicketingClient.single(url));
    assertFalse(error.getMessage().contains("secret"));
  }

  @Test
  void serializerThatReadsPrivateFieldsFindsNoToken() throws IOException {
    var settings =
        TicketingClient.single("localhost:1").token("the-secret-client-token").settings();
    var mapper =
        new ObjectMapper()
            .setVisibility(PropertyAccessor.FIELD, Visibility.ANY)
            .disable(SerializationFeature.FAIL_ON_EMPTY_BEANS);
    assertTrue(mapper.writeValueAsString(settings).contains("\"token\":{}"));
    assertFalse(settings.toString().contains("secret"));
  }

  private Settings load(String text) throws IOException {
    return ConfigFile.load(Files.writeString(dir.resolve("client.toml"), text)).settings();
  }
}
