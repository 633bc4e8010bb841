// The conformance suite has the tables of inputs. These tests cover values given in code.

import assert from "node:assert/strict";
import { test } from "node:test";
import { parseAddress, serverName } from "../src/address.js";
import { Settings } from "../src/config.js";
import { parseToken } from "../src/token.js";

const TOKEN = "0123456789abcdef";

test("a token ignores padding, and parses to itself", () => {
  let seed = 1;
  const random = (bound: number) => {
    seed = (seed * 48_271) % 0x7fff_ffff;
    return seed % bound;
  };
  const pick = (...pieces: string[]) =>
    Array.from({ length: random(12) }, () => pieces[random(pieces.length)]).join("");
  const blanks = [..." \t\r\n\f\u00a0\u200b\ufeff"];
  for (let round = 0; round < 2_000; round++) {
    const text = pick(...blanks, "0123456789", "é", "\v", "\0") + TOKEN + pick("=", " ", "\n");
    const padded = `\ufeff${pick(...blanks)}${text.replaceAll("\n", "\r\n")}${pick(...blanks)}`;
    const token = parseToken(Buffer.from(text));
    assert.deepEqual([parseToken(token), parseToken(Buffer.from(padded))], [token, token]);
    const binary = Buffer.concat([Buffer.of(0x80), Buffer.from(`${text}\r`)]);
    assert.deepEqual(parseToken(Buffer.concat([binary, Buffer.from(pick("\n"))])), binary);
  }
});

test("a token in code is read like a file", () => {
  const read = (token: string | Uint8Array) =>
    new Settings({ connect: ["localhost:1"], token }).token?.export().toString();
  assert.equal(read(`\ufeff${TOKEN}\r\n`), TOKEN);
  assert.equal(read(new TextEncoder().encode(` ${TOKEN}\n`)), TOKEN);
  assert.equal(read(""), undefined);
  assert.throws(() => read(" ".repeat(16)), /16 bytes/);
});

test("a final dot is dialed but not verified", () => {
  const server = parseAddress("Node.Example.com.:5225");
  assert.deepEqual([server.host, serverName(server)], ["node.example.com.", "node.example.com"]);
});
