// Tests that npm builds the library when it installs the directory of a new checkout.

import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

const library = join(process.env.TICKETING_CHECKOUT, "clients/typescript");
const tsc = fileURLToPath(new URL("../../node_modules/.bin/tsc", import.meta.url));
const types = fileURLToPath(new URL("../../node_modules/@types", import.meta.url));
const EXAMPLE = `import { type Client, FakeServer } from "ticketing-client";
  const client: Client = new FakeServer().client();
  client.withLock("seat", { leaseMs: 10_000 }, () => {});`;

const removeBuild = () => execFileSync("git", ["clean", "-dfx"], { cwd: library });

// In both cases npm omits the development dependencies, which include the compiler.
for (const [name, flags, env] of [
  ["a link, with NODE_ENV=production", [], { NODE_ENV: "production" }],
  ["a copy, with --omit=dev", ["--install-links", "--omit=dev"], {}],
]) {
  test(name, (context) => {
    const cwd = mkdtempSync(join(tmpdir(), "ticketing-npm-"));
    context.after(() => rmSync(cwd, { recursive: true }));
    context.after(removeBuild);
    const run = (command, ...args) =>
      execFileSync(command, args, { cwd, env: { ...process.env, ...env }, stdio: "inherit" });
    // npm 12 runs only the scripts that a project allows.
    const manifest = { allowScripts: { [`file:${library}`]: true } };
    writeFileSync(join(cwd, "package.json"), JSON.stringify(manifest));
    const sources = ["esm.mts", "cjs.cts"];
    for (const file of sources) writeFileSync(join(cwd, file), EXAMPLE);

    for (const command of [["install", library], ["ci"]]) {
      removeBuild();
      run("npm", ...command, ...flags);
      run(tsc, "--strict", "--module", "nodenext", "--typeRoots", types, ...sources);
      for (const file of ["esm.mjs", "cjs.cjs"]) run(process.execPath, file);
    }
  });
}
