import { BlockList, isIP, isIPv4, isIPv6, SocketAddress } from "node:net";
import { redact } from "./file.js";
import { check } from "./options.js";
import { trim, WHITESPACE } from "./trim.js";

const HOST_MAX_BYTES = 253;
const FORMAT = /^(?:\[([0-9A-Fa-f:.]+)\]|([\w.-]+)):(\d+)$/;
const LABEL = /^(?!-)[\w-]{1,63}(?<!-)$/;

const NO_SINGLE_SERVER = new BlockList();
NO_SINGLE_SERVER.addSubnet("224.0.0.0", 4);
NO_SINGLE_SERVER.addAddress("255.255.255.255");
NO_SINGLE_SERVER.addSubnet("ff00::", 8, "ipv6");
NO_SINGLE_SERVER.addSubnet("fe80::", 10, "ipv6");

/** An address in canonical form, so two spellings of one address have equal fields. */
export interface Endpoint {
  /** A name in lower case, or an IP address without brackets. */
  host: string;
  port: number;
}

export function parseAddress(address: string): Endpoint {
  check(!address.includes("@"), "an address must be host:port, without a user or password");
  const text = trim(address, WHITESPACE);
  const invalid = (reason: string) =>
    `address ${JSON.stringify(redact(text))}: ${reason}; ` +
    "write host:port, such as locks.example.com:5225, 10.0.0.1:5225 or [::1]:5225";
  const [, bracketed, name = "", digits] = FORMAT.exec(text) ?? [];
  check(digits, invalid("expected one host and its port"));
  const port = Number(digits);
  check(port >= 1 && port <= 65_535, invalid("the port must be 1 to 65535"));
  if (isDnsName(name)) return { host: name.toLowerCase(), port };
  check(
    bracketed ? isIPv6(bracketed) : isIPv4(name),
    invalid("the host is neither a DNS name nor an IP address"),
  );
  const host = bracketed ? canonicalIp(bracketed) : name;
  check(
    !NO_SINGLE_SERVER.check(host, isIPv4(host) ? "ipv4" : "ipv6"),
    invalid("a multicast, broadcast or link-local address names no single server"),
  );
  return { host, port };
}

export function isLoopback({ host }: Endpoint): boolean {
  return isIPv4(host) ? host.startsWith("127.") : ["localhost", "::1"].includes(host);
}

/** The name for TLS to request and verify. An IP address has none. */
export function serverName({ host }: Endpoint): string | undefined {
  return isIP(host) ? undefined : host.replace(/\.$/, "");
}

function isDnsName(host: string): boolean {
  const name = host.replace(/\.$/, "");
  return (
    name.length <= HOST_MAX_BYTES &&
    name.split(".").every((label) => LABEL.test(label)) &&
    !/(^|\.)\d+$/.test(name)
  );
}

/** An IPv4-mapped address becomes its IPv4 address. */
function canonicalIp(ipv6: string): string {
  const { address } = new SocketAddress({ address: ipv6, family: "ipv6" });
  return address.replace(/^::ffff:(?=\d+\.)/, "");
}
