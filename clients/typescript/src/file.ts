import { closeSync, openSync, readSync } from "node:fs";
import { InvalidArgumentError } from "./errors.js";
import { FILE_MAX_BYTES, TOKEN_MIN_BYTES } from "./limits.js";
import { check } from "./options.js";

/** Reads a file, which may be a pipe. Errors, including those of `parse`, name the file. */
export function parseFile<T>(setting: string, path: string, parse: (content: Buffer) => T): T {
  let content: Buffer;
  try {
    content = readAtMost(path, FILE_MAX_BYTES + 1);
  } catch (error) {
    // The rest of Node's message quotes the path.
    const cause = (error as Error).message.split(/,| Received/)[0];
    throw new InvalidArgumentError(`${setting} ${redact(String(path))}: ${cause}`);
  }
  try {
    check(
      content.length <= FILE_MAX_BYTES,
      `the file is larger than the limit of ${FILE_MAX_BYTES >> 20} MiB`,
    );
    return parse(content);
  } catch (error) {
    throw new InvalidArgumentError(`${setting} ${path}: ${(error as Error).message}`);
  }
}

/** Hides a value that may be a misplaced token or key: a long one with no extension or port. */
export function redact(value: string): string {
  const isPlain = value.length < TOKEN_MIN_BYTES || /[.:][a-z0-9]{1,9}\/?$/.test(value);
  return isPlain ? value : "<redacted>";
}

function readAtMost(path: string, maxBytes: number): Buffer {
  const buffer = Buffer.alloc(maxBytes);
  const file = openSync(path, "r");
  try {
    let length = 0;
    while (length < maxBytes) {
      const count = readSync(file, buffer, length, maxBytes - length, null);
      if (count === 0) break;
      length += count;
    }
    return buffer.subarray(0, length);
  } finally {
    closeSync(file);
  }
}
