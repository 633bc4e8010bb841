# `make test-clients CLIENT=python` in the repository root runs these targets with a server.
# `test` needs the PostgreSQL server binaries.

PYTHON ?= python3
BIN := .venv/bin
INSTALLED := .venv/installed
SHOP := ../../examples/shop
SOURCES := --config pyproject.toml . $(SHOP) ../../bench/pretix

.PHONY: lint fix docs test package driver

lint: docs
	$(BIN)/ruff format --no-cache --check $(SOURCES)
	$(BIN)/ruff check --no-cache $(SOURCES)
	$(BIN)/mypy

fix: $(INSTALLED)
	$(BIN)/ruff format --no-cache $(SOURCES)
	$(BIN)/ruff check --no-cache --fix $(SOURCES)

docs: $(INSTALLED)
	$(BIN)/pdoc --docformat google --no-search --output-directory build/docs \
		ticketing_client ticketing_client.django ticketing_client.testing

test: $(INSTALLED)
	$(BIN)/pytest -q

package: $(INSTALLED)
	rm -rf build/project
	$(PYTHON) -m venv --without-pip build/project/.venv
	cd build/project && PATH="$(CURDIR)/$(BIN):$$PATH" PIP_PYTHON=.venv PIP_QUIET=1 \
		../../../conformance/install-readme.sh ../../README.md python example.py
	cd build/project && .venv/bin/python example.py

driver: $(INSTALLED)

$(INSTALLED): pyproject.toml $(SHOP)/requirements.txt
	$(PYTHON) -m venv .venv
	$(BIN)/pip install -q --disable-pip-version-check --no-compile 'pip>=22.3' --editable '.[dev]' \
		-r $(SHOP)/requirements.txt
	touch $@
