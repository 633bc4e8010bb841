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
	timeout 600 npm test --silent

# The tools have their own lock file, so that building the library does not install them.
package: $(INSTALLED) test/runtimes/$(INSTALLED)
	$(if $(filter TICKETING_CHECKOUT,$(INSTALL_FROM)),timeout 600 node test/runtimes/install.mjs)
	cd '$(TEST_PROJECT)' && echo {} >package.json && \
		'$(CURDIR)'/../conformance/install-readme.sh '$(CURDIR)'/README.md js buy.mjs
	cd '$(TEST_PROJECT)' && timeout 600 node '$(CURDIR)'/test/runtimes/run.mjs

driver: build/test/driver.js

build/test/driver.js: tsconfig.json $(wildcard src/*.ts test/*.ts) | $(INSTALLED)
	npm run --silent build
	touch $@

$(INSTALLED): package-lock.json
	npm ci --ignore-scripts

test/runtimes/$(INSTALLED): test/runtimes/package-lock.json
	npm ci --prefix test/runtimes --ignore-scripts
