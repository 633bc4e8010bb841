#!/usr/bin/env bash
# A package's opt-level also covers its tests, and Cargo has no setting for them alone. Optimizing a test binary of the
# debug build takes longer than running it.
[[ " $* " != *' --test '* ]] || set -- "${@/#opt-level=1/opt-level=0}"
exec "$@"
