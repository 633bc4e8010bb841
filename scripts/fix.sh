#!/usr/bin/env bash
# Applies automatic fixes and regenerates the config reference.
. scripts/common.sh

cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
cargo fmt --all
build_debug --quiet
reference=$("$debug/ticketing" check-config --reference)
cat >docs/reference/configuration.md <<EOF
# Configuration reference

This is the output of \`ticketing check-config --reference\`. \`make fix\` regenerates it.

\`\`\`toml
$reference
\`\`\`
EOF
