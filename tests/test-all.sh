#!/usr/bin/env bash
# Tests how scripts/test-all.sh resumes, in a scratch repository with a fake `make`.
# shellcheck disable=SC2016 # The fake evaluates the hooks.
set -euo pipefail

HANG_TIMEOUT_S=60
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work"/{bin,dist,hooks,source}
cp --parents -t "$work/source" scripts/{common,system-test,test-all}.sh Cargo.toml deploy/test/tls.sh tests/cluster/src/main.rs
cd "$work/source"
printf '#!/bin/bash\necho "$2" >>../ran\n[ ! -f "../hooks/$2" ] || . "../hooks/$2"\n' >../bin/make
echo '#!/bin/sh' | tee ../bin/rustc >../bin/sync
chmod +x ../bin/*
isolated=(env --default-signal=INT -i "PATH=$work/bin:$PATH" "TARGET_DIR=$(pwd -P)/build" 'ONLY=lint sim')

fail() {
	echo "test-all: FAILED in line ${BASH_LINENO[-2]}: $1" | cat - "$work/output" >&2
	exit 1
}

git() { "${isolated[@]}" git -c user.name=test -c user.email=test@example.com "$@"; }

# expect CODE STEPS [VARIABLE=VALUE...]: a run executes exactly STEPS, and exits with CODE. Removes the hooks.
expect() {
	local code=0
	: >../ran
	timeout "$HANG_TIMEOUT_S" "${isolated[@]}" "${@:3}" scripts/test-all.sh &>../output || code=$?
	[[ "$code $(xargs <../ran)" == "$1 $2" ]] || fail "ran '$(xargs <../ran)' and exited with code $code"
	rm -f ../hooks/*
}

expect_output() { grep -qE "$1" ../output || fail "missing from the output: $1"; }

wait_until() {
	local deadline=$((SECONDS + HANG_TIMEOUT_S))
	until "$@"; do
		((SECONDS < deadline)) || fail "timed out: $*"
		sleep 0.02
	done
}

# Starts a run whose second step succeeds once it gets SIGTERM, or once ../blocked is removed.
start_blocked() {
	rm -f ../blocked
	echo 'trap "exit 0" TERM; touch ../blocked; while [ -e ../blocked ]; do sleep 0.02; done' >../hooks/sim
	"${isolated[@]}" FRESH=1 scripts/test-all.sh &>/dev/null &
	wait_until test -e ../blocked
	rm ../hooks/sim
}

echo ignored >.gitignore
touch code
git init --quiet
git add .
git commit --quiet --message first

# Passes are reused with their times, also from another login.
expect 0 lint ONLY=lint
expect 0 sim
sed -i 's/^[0-9]*/70/' build/test-all/*.passed
touch code ignored
expect 0 '' SSH_TTY=/dev/pts/9 TERM=vt100
expect_output '^lint +pass +70 s \(in an earlier run\)'
expect_output '^2 passed and 0 failed in 140 s'
truncate --size 20 build/test-all/sim.passed
expect 0 sim

# A failure replaces an earlier pass.
for hook in 'exit 1' 'echo skipped: no root'; do
	echo "$hook" >../hooks/lint
	expect 1 'lint sim' FRESH=1
	expect 0 lint
done

for change in 'echo 1 >code' 'echo 2 >code' 'chmod +x code' 'rm code' 'echo 1 >"a b"' 'echo 2 >"a b"' 'mv "a b" code' \
	'git commit --quiet --allow-empty --message next' 'echo "echo 2" >>../bin/rustc'; do
	eval "$change"
	expect 0 lint ONLY=lint
done
for variable in SHARDS=2 SHARDS=4 DEBUG_BUILD=1 A_FUTURE_VARIABLE=1; do
	expect 0 lint ONLY=lint "$variable"
	expect_output "^changed since the last run:.* ${variable%=*}"
done
for variable in BINARY=ignored OLDER=../dist/file DIST=../dist; do
	for contents in 1 2; do
		echo "$contents" | tee ignored >../dist/file
		expect 0 lint ONLY=lint "$variable"
	done
done
expect 0 '' ONLY=lint DIST=../dist

# After a change during a run, its passes count for neither the old files nor the new ones.
for afterwards in 'rm new' :; do
	echo 'touch new' >../hooks/lint
	expect 1 'lint sim' FRESH=1
	$afterwards
	expect 0 'lint sim'
done
echo 'cp -p code ../code; echo edit >code; cp -p ../code code' >../hooks/lint
expect 1 'lint sim' FRESH=1
expect 0 lint

# An interrupted step is stopped, or the next run would wait for it. It runs again although it exited with code 0.
for signal in INT TERM KILL; do
	start_blocked
	{ kill -"$signal" $! && wait $!; } 2>/dev/null && fail "the run survived SIG$signal"
	expect 0 sim
done

# A second run waits for the first, and then reuses its passes.
: >../output
start_blocked
(wait_until grep -q '^waiting for another' ../output && rm ../blocked) &
expect 0 ''
wait

# The repository around a copy says nothing about the copy.
mv .git ..
expect 0 'lint sim'
expect 0 'lint sim'
expect_output 'not a Git checkout'

echo 'test-all: passed'
