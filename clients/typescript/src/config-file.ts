import { isUtf8 } from "node:buffer";
import { dirname, isAbsolute, sep } from "node:path";
import { parse, TomlError } from "smol-toml";
import { InvalidArgumentError } from "./errors.js";
import { parseFile } from "./file.js";
import { check, checkFields } from "./options.js";

interface ConfigFile {
  connect?: string[];
  identity?: string;
  token_file?: string;
  tls_ca?: string;
  resume?: boolean;
}

const KEY_TYPES: Record<keyof ConfigFile, string> = {
  connect: "array",
  identity: "string",
  token_file: "string",
  tls_ca: "string",
  resume: "boolean",
};

const PATH_KEYS = ["token_file", "tls_ca"] as const;

/** Reads a `client.toml`, and resolves its relative paths against its directory. */
export function readConfigFile(path: string): ConfigFile {
  const file = parseFile("config file", path, parseConfig);
  for (const key of PATH_KEYS) {
    const value = file[key];
    // `resolve` would drop the directory before "..", which may be a symbolic link.
    if (value && !isAbsolute(value)) file[key] = dirname(path) + sep + value;
  }
  return file;
}

function parseConfig(content: Buffer): ConfigFile {
  check(isUtf8(content), "the file is not UTF-8; save it as UTF-8");
  const file = parseToml(content.toString());
  checkFields("key", file, KEY_TYPES);
  for (const [key, value] of Object.entries(file)) {
    check(value !== "", `${key} is empty; set it or remove it`);
  }
  for (const key of PATH_KEYS) {
    check(
      !/\p{Cc}/u.test(file[key] ?? ""),
      `${key} has a control character; put a path with backslashes in 'single quotes'`,
    );
  }
  return file;
}

function parseToml(text: string): ConfigFile {
  try {
    return parse(text);
  } catch (error) {
    // The parser's message quotes the file, which could contain a secret.
    const line = error instanceof TomlError ? `line ${error.line}: ` : "";
    throw new InvalidArgumentError(`${line}invalid TOML`);
  }
}
