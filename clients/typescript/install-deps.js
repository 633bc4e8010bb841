// Installs the compiler and the runtime dependency for the prepare script. When a project installs
// this directory, npm runs that script but installs nothing here.

import { execSync } from "node:child_process";

// These flags override the project's settings, which npm passes on in the environment.
const flags = "--no-global --include=dev";
try {
  // npm runs the script on every install in the project, so skip the download when possible.
  execSync(`npm ls ${flags}`, { stdio: "ignore" });
} catch {
  execSync(`npm ci ${flags} --ignore-scripts`, { stdio: "inherit" });
}
