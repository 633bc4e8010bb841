#!/usr/bin/env bash
# Runs a Python file in a virtual environment with the requirements.txt beside it: python.sh FILE [ARGS...]
. scripts/common.sh

require python3 "Debian's python3-venv"
dir=$(dirname "$1")
venv=$target/${dir##*/}-venv
if ! cmp -s "$dir/requirements.txt" "$venv/requirements.txt"; then
	echo "installing $dir/requirements.txt in $venv" >&2
	python3 -m venv "$venv"
	"$venv/bin/pip" install -q --disable-pip-version-check -r "$dir/requirements.txt" --editable clients/python
	cp "$dir/requirements.txt" "$venv/"
fi
exec "$venv/bin/python" "$@"
