package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.util.HashSet;
import java.util.List;

/** The settings in a {@code client.toml}. Those that it omits are null. */
final class ConfigFile {
  private final Path path;
  private final TomlReader toml;
  private List<String> connect = List.of();
  private String identity;
  private Path tokenFile;
  private Path tlsCa;
  private boolean resume;

  private ConfigFile(Path path, byte[] content) {
    this.path = path;
    var text = Text.decode(content);
    check(text.isPresent(), "the file is not UTF-8; save it as UTF-8");
    toml = new TomlReader(text.get());
    var seen = new HashSet<String>();
    while (toml.hasNextKey()) {
      String key = toml.key();
      if (!seen.add(key)) {
        throw toml.error(key + " is set twice");
      }
      readValue(key);
      toml.endLine();
    }
    check(!connect.isEmpty(), "connect is missing or empty; list the server addresses");
  }

  static ClientBuilder load(Path path) {
    return InputFile.parse("config file", path, content -> new ConfigFile(path, content)).builder();
  }

  private ClientBuilder builder() {
    var builder = new ClientBuilder(connect, identity).resume(resume);
    var token = ClientToken.fromEnvironment();
    if (token.isPresent()) {
      builder.token(token.get());
    } else if (tokenFile != null) {
      builder.tokenFile(tokenFile);
    }
    return tlsCa == null ? builder : builder.tlsCa(tlsCa);
  }

  private void readValue(String key) {
    switch (key) {
      case "connect" -> connect = toml.strings();
      case "identity" -> identity = readText(key);
      case "token_file" -> tokenFile = readPath(key);
      case "tls_ca" -> tlsCa = readPath(key);
      case "resume" -> resume = toml.bool();
      default -> {
        // A base64 token with padding looks like a key.
        boolean isShown = key.length() < Limits.TOKEN_MIN_BYTES && key.matches("\\p{Print}+");
        throw toml.error(
            "unknown key%s; expected connect, identity, token_file, tls_ca or resume"
                .formatted(isShown ? " " + key : ""));
      }
    }
  }

  private String readText(String key) {
    String value = toml.string();
    if (value.isEmpty()) {
      throw toml.error(key + " is empty; set it or remove it");
    }
    return value;
  }

  private Path readPath(String key) {
    String value = readText(key);
    if (value.chars().anyMatch(Character::isISOControl)) {
      throw toml.error(
          key + " has a control character; put a path with backslashes in 'single quotes'");
    }
    try {
      return path.resolveSibling(value);
    } catch (InvalidPathException e) {
      throw toml.error(key + " is not a valid path on this system, or in this locale");
    }
  }
}
