// Tests the installed library with real tools. `make package` runs this in a project that has
// followed the README.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { copyFileSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import esbuild from "esbuild";
import webpack from "webpack";

const here = (path) => fileURLToPath(new URL(path, import.meta.url));
const example = (tag) =>
  readFileSync(here("../../README.md"), "utf8").split(`\`\`\`${tag}\n`)[1].split("```")[0];

function node(...args) {
  const { status, stdout, stderr } = spawnSync(process.execPath, args, { encoding: "utf8" });
  assert.equal(status, 0, stdout + stderr);
  return stdout;
}

function save(name, text) {
  writeFileSync(name, text);
  return name;
}

function tsc(...args) {
  const types = ["--typeRoots", here("../../node_modules/@types"), "--types", "node"];
  node(
    here("../../node_modules/.bin/tsc"),
    "--strict",
    "--skipLibCheck",
    "--lib",
    "es2022",
    ...types,
    ...args,
  );
}

for (const file of ["exercise.cjs", "timers.test.cjs"]) copyFileSync(here(file), file);
for (const name of ["prom-client", "@sinonjs"])
  symlinkSync(here(`node_modules/${name}`), `node_modules/${name}`);
const EXERCISE =
  'await (await import("./exercise.cjs")).default(await import("ticketing-client"));';
save(
  "app.mjs",
  `import * as library from "ticketing-client";
  import exercise from "./exercise.cjs";
  exercise(library).then(() => console.log("done"));`,
);

test("the README's examples pass the type checker and run", () => {
  const order = save(
    "order.mts",
    `import assert from "node:assert/strict";
    import { FakeServer } from "ticketing-client";
    const fake = new FakeServer();
    const client = fake.client();
    let isLost = true;
    const sell = async (_token: number) => {
      if (isLost) fake.lose("quota/7");
      return 0;
    };
    ${example("ts")}
    assert.equal(await order(), 0);
    isLost = false;
    assert.equal(await order(), 0);
    await assert.rejects(order(), /sold out/);`,
  );
  save(
    "mixed.cts",
    `import type { Client } from "ticketing-client";
    import("ticketing-client").then((esm): Client => new esm.FakeServer().client());`,
  );
  tsc(
    "--checkJs",
    "--module",
    "nodenext",
    "--target",
    "es2022",
    "--outDir",
    "out",
    "buy.mjs",
    order,
    "mixed.cts",
  );
  assert.match(node("buy.mjs"), /sold A-12 with fencing token \d+/);
  node("out/order.mjs");
});

test("the README's hook feeds Prometheus", () => {
  const file = save(
    "metrics.mjs",
    `${example("mjs")}
    await client.withLock("metrics", { leaseMs: 200_000, waitMs: 60_000 }, () => {});
    await client.close();
    console.log(await (await import("prom-client")).register.metrics());`,
  );
  const output = node(file);
  assert.match(output, /lock_wait_seconds_count{outcome="acquired"} 1/);
  assert.match(output, /lock_hold_seconds_count{outcome="released"} 1/);
});

test("default Jest runs the README's test, and a real client under fake timers", () => {
  const files = [save("shop.test.js", example("cjs")), "timers.test.cjs"];
  node(
    here("node_modules/.bin/jest"),
    "--runInBand",
    "--cacheDirectory=cache",
    "--runTestsByPath",
    ...files,
  );
});

test("Vitest's fake timers", () => {
  const file = save(
    "vi.test.mjs",
    `test("locks", async () => { vi.useFakeTimers(); ${EXERCISE} }, 120_000);`,
  );
  node(here("node_modules/.bin/vitest"), "run", "--globals", file);
});

for (const [tool, install] of Object.entries({
  "node:test": '(await import("node:test")).mock.timers.enable();',
  // Node's own sockets need nextTick.
  Sinon: '(await import("@sinonjs/fake-timers")).install({ toNotFake: ["nextTick"] });',
})) {
  test(`${tool}'s fake timers, before and after the import`, () => {
    node(save("before.mjs", install + EXERCISE));
    node(save("after.mjs", `import "ticketing-client"; ${install} ${EXERCISE}`));
  });
}

test("a faked nextTick is named as the cause", () => {
  const script = `require("@sinonjs/fake-timers").install();
    require("ticketing-client").Client.fromFile("client.toml").ready(10).catch(console.log);`;
  assert.match(node(save("tick.cjs", script)), /do not fake nextTick/);
});

test("tsc --module commonjs", () => {
  save(
    "old.ts",
    `import * as library from "ticketing-client";
    require("./exercise.cjs")(library).then(() => console.log("done"));`,
  );
  tsc("--module", "commonjs", "old.ts");
  assert.equal(node("old.js"), "done\n");
});

test("both module formats recognize each other's errors", () => {
  save(
    "both.mjs",
    `import { createRequire } from "node:module";
    import { NotAcquiredError } from "ticketing-client";
    const require = createRequire(import.meta.url);
    await require("./exercise.cjs")({ ...require("ticketing-client"), NotAcquiredError });`,
  );
  node("both.mjs");
});

test("esbuild --minify", async () => {
  for (const [format, outfile] of Object.entries({ cjs: "out/min.cjs", esm: "out/min.mjs" })) {
    await esbuild.build({
      entryPoints: ["app.mjs"],
      bundle: true,
      minify: true,
      platform: "node",
      format,
      outfile,
    });
    assert.equal(node(outfile), "done\n");
  }
});

test("webpack in production mode", async () => {
  const stats = await promisify(webpack)({
    entry: resolve("app.mjs"),
    mode: "production",
    target: "node",
  });
  assert.ok(!stats.hasErrors() && !stats.hasWarnings(), stats.toString());
  assert.equal(node("dist/main.js"), "done\n");
});
