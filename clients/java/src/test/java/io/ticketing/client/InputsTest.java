package io.ticketing.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.List;
import java.util.Random;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** The conformance suite has the tables of inputs. These tests cover values given in code. */
class InputsTest {
  private static final String TOKEN = "0123456789abcdef";
  private static final String BLANKS = ClientToken.BLANKS + "\n";

  private final Random random = new Random(1);

  @Test
  void tokenIgnoresPaddingAndParsesToItself() {
    for (int round = 0; round < 2_000; round++) {
      String text = pick(BLANKS + "0123é\013\0") + TOKEN + pick("= \n");
      String padded = "\ufeff" + pick(BLANKS) + text.replace("\n", "\r\n") + pick(BLANKS);
      byte[] token = ClientToken.parse(text.getBytes(UTF_8));
      assertArrayEquals(token, ClientToken.parse(token));
      assertArrayEquals(token, ClientToken.parse(padded.getBytes(UTF_8)));
      String binary = "\200" + text + "\r";
      assertArrayEquals(
          binary.getBytes(ISO_8859_1),
          ClientToken.parse((binary + pick("\n")).getBytes(ISO_8859_1)));
    }
  }

  @Test
  void tokenInCodeIsReadLikeAFile() throws Exception {
    var builder = TicketingClient.single("localhost:1");
    assertArrayEquals(
        new Secret(TOKEN.getBytes(UTF_8)).newMac().doFinal(),
        builder.token("\ufeff" + TOKEN + "\r\n").settings().token().newMac().doFinal());
    assertThrows(InvalidArgumentException.class, () -> builder.token(""));
    assertThrows(InvalidArgumentException.class, () -> builder.token(" ".repeat(16)));
  }

  @Test
  void finalDotIsDialedButNotVerified() {
    var address = Address.parse("Node.Example.com.:5225");
    assertEquals("node.example.com.", address.host());
    assertEquals("node.example.com", address.tlsName());
  }

  @ParameterizedTest
  @CsvSource({
    "node.example.com., 2, Node.Example.com, true",
    "shop_locks_1, 2, shop_locks_1, true",
    "node.example.com, 2, *.example.com, true",
    "a.node.example.com, 2, *.example.com, false",
    "example.com, 2, *.example.com, false",
    "example.com, 2, *.com, false",
    "localhost, 2, *, false",
    "node.example.com, 2, n*.example.com, false",
    "node.example.com, 6, node.example.com, false",
    "[::1], 7, 0:0:0:0:0:0:0:1, true",
    "127.0.0.1, 2, 127.0.0.1, false",
    "127.0.0.1, 2, *.0.0.1, false"
  })
  void hostMustMatchAnAlternativeNameOfItsType(
      String host, int type, String name, boolean isMatch) {
    var verifier = new ServerVerifier(List.of(), Address.parse(host + ":1"));
    assertEquals(isMatch, verifier.namesServer(List.of(type, name)));
  }

  private String pick(String characters) {
    return random
        .ints(random.nextInt(12), 0, characters.length())
        .mapToObj(index -> characters.substring(index, index + 1))
        .collect(joining());
  }
}
