package io.ticketing.client;

import java.security.GeneralSecurityException;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/** The client token. It has no accessor, and reflective serializers skip transient fields. */
final class Secret {
  /** Java rejects an empty key. HMAC pads keys with zeros, so one zero byte is equivalent. */
  static final Secret NONE = new Secret(new byte[1]);

  private final transient byte[] bytes;

  Secret(byte[] bytes) {
    this.bytes = bytes;
  }

  Mac newMac() throws GeneralSecurityException {
    var mac = Mac.getInstance("HmacSHA256");
    mac.init(new SecretKeySpec(bytes, mac.getAlgorithm()));
    return mac;
  }
}
