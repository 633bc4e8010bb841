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

package:
	$(PYTHON) -m venv '$(TEST_PROJECT)'/.venv
	cd '$(TEST_PROJECT)' && . .venv/bin/activate && PIP_QUIET=1 \
		'$(CURDIR)'/../conformance/install-readme.sh '$(CURDIR)'/README.md python example.py
	sed -n '/^```python$$/,/^```$$/{/^```/!p}' README.md >'$(TEST_PROJECT)'/example.py
	cd '$(TEST_PROJECT)' && .venv/bin/python example.py >output && grep 'A-12 with fencing token' output

driver: $(INSTALLED)

$(INSTALLED): pyproject.toml $(SHOP)/requirements.txt
	$(PYTHON) -m venv .venv
	$(BIN)/pip install -q --disable-pip-version-check --no-compile 'pip>=22.3' --editable '.[dev]' \
		-r $(SHOP)/requirements.txt
	touch $@
