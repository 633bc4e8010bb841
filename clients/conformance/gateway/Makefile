# Tests `ticketing gateway` as its callers see it. `make test-clients CLIENT=gateway` in the repository root runs
# these targets with a server.

.PHONY: lint test driver

lint: .venv/installed
	.venv/bin/ruff format --no-cache --line-length 120 --check
	.venv/bin/ruff check --no-cache

test: .venv/installed
	mkdir -p build
	cd build && ../.venv/bin/pytest -qs -p no:cacheprovider ../test_api.py

driver:

.venv/installed: Makefile
	python3 -m venv .venv
	.venv/bin/pip install -q --disable-pip-version-check --no-compile 'pytest>=8' schemathesis==4.32.5 'ruff==0.17.5'
	touch $@
