import { isUtf8 } from "node:buffer";
import { TOKEN_MIN_BYTES } from "./limits.js";
import { check } from "./options.js";
import { trim } from "./trim.js";

/** The characters that editors, shells and web pages leave around a token's lines. */
const BLANK = /[ \t\r\f\u00a0\u200b\ufeff]/;
const UTF_16_BOMS = ["fffe", "feff"];
const LF = 0x0a;

/** Returns the token that the server derives from the same bytes. */
export function parseToken(content: Buffer): Buffer {
  const isUtf16 = UTF_16_BOMS.includes(content.toString("hex", 0, 2)) && content.includes(0);
  check(!isUtf16, "the client token is UTF-16; save it as UTF-8");
  const token = isUtf8(content)
    ? Buffer.from(trimLines(content.toString()))
    : content.subarray(0, content.findLastIndex((byte) => byte !== LF) + 1);
  check(
    token.length >= TOKEN_MIN_BYTES,
    `the client token must have at least ${TOKEN_MIN_BYTES} bytes`,
  );
  return token;
}

/** An empty variable counts as unset. */
export function environmentToken(): string | undefined {
  const token = process.env.TICKETING_CLIENT_TOKEN || undefined;
  // Node replaces the bytes that it cannot decode.
  check(
    !token?.includes("\ufffd"),
    "TICKETING_CLIENT_TOKEN is not UTF-8; put a binary token in token_file",
  );
  return token;
}

function trimLines(text: string): string {
  const lines = text.split("\n").map((line) => trim(line, BLANK));
  return lines.filter((line) => line !== "").join("\n");
}
