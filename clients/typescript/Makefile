# Called by `make test-clients`; see ../conformance/README.md.

.PHONY: lint test package driver
.DELETE_ON_ERROR:

export npm_config_prefer_offline = true
export npm_config_audit = false
export npm_config_fund = false

INSTALLED := node_modules/.package-lock.json

lint: $(INSTALLED)
	npm run --silent lint
	npm run --silent docs

test: driver
	timeout 120 npm test --silent

# The example is also type-checked against the packaged declarations. The project is outside this
# directory, so that it cannot find our node_modules.
package: $(INSTALLED)
	dir=$$(mktemp -d) && trap 'rm -rf "$$dir"' EXIT && cd "$$dir" && npm init --yes >/dev/null && \
	$(CURDIR)/../conformance/install-readme.sh $(CURDIR)/README.md js buy.mjs && \
	$(CURDIR)/node_modules/.bin/tsc --noEmit --strict --checkJs --skipLibCheck --module nodenext \
		--typeRoots $(CURDIR)/node_modules/@types --types node --lib es2022 buy.mjs && \
	node buy.mjs >output && grep 'sold A-12 with fencing token' output

driver: build/test/driver.js

build/test/driver.js: tsconfig.json $(wildcard src/*.ts test/*.ts) | $(INSTALLED)
	npm run --silent build

$(INSTALLED): package-lock.json
	npm ci
