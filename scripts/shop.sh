#!/usr/bin/env bash
# Runs a Python file of the example shop with its dependencies: shop.sh FILE [ARGS...]
. scripts/common.sh

require python3 "Debian's python3-venv"
venv=$target/shop-venv
requirements=examples/shop/requirements.txt
if ! cmp -s $requirements "$venv/requirements.txt"; then
	python3 -m venv "$venv"
	"$venv/bin/pip" install -q --disable-pip-version-check -r $requirements --editable clients/python
	cp $requirements "$venv/"
fi
exec "$venv/bin/python" "examples/shop/$1" "${@:2}"
