// Derives the CommonJS half of the package from the ES modules that tsc wrote.

import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";

// Importing it would scan all of its source for exports.
const ts = createRequire(import.meta.url)("typescript");
const compilerOptions = { module: "commonjs", target: "es2022", esModuleInterop: true };

mkdirSync("build/cjs", { recursive: true });
writeFileSync("build/cjs/package.json", '{ "type": "commonjs" }\n');
for (const name of readdirSync("build/src")) {
  const text = readFileSync(`build/src/${name}`, "utf8");
  if (name.endsWith(".js")) {
    writeFileSync(`build/cjs/${name}`, ts.transpile(text, compilerOptions));
  } else {
    // This marker makes the two halves' classes incompatible, and tsc's default target rejects it.
    const types = text.replace(/^ *#private;\r?\n/gm, "");
    for (const half of ["src", "cjs"]) writeFileSync(`build/${half}/${name}`, types);
  }
}
