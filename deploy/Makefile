# The deployment over ssh; see docs/guide/deploying.md. The repository's Makefile includes this file. With the release
# files, link to it from the directory of your inventory.

deploy_dir := $(shell dirname "$$(realpath '$(lastword $(MAKEFILE_LIST))')")
$(if $(shell test -f '$(deploy_dir)/deploy.sh' || echo no),\
	$(error the deployment's scripts are not in $(deploy_dir); link to this Makefile with ln -s instead of copying it))
default_binary ?= $(shell realpath -m '$(deploy_dir)/../../bin/ticketing')
deploy_binary = '$(or $(BINARY),$(default_binary))'
inventory = '$(or $(INVENTORY),$(error INVENTORY is not set; see `make help`))'

# An ignored DRY_RUN=1 or SLOT=1 would change more than the operator intends, so these targets refuse other variables.
takes.deploy := INVENTORY BINARY DRY_RUN HEALTHY_S MAJORITY_S COMMIT
takes.upgrade := $(filter-out DRY_RUN,$(takes.deploy))
takes.rollback := INVENTORY HEALTHY_S MAJORITY_S
takes.rolling-restart := $(takes.rollback)
takes.replace-node := $(takes.rollback) SLOT HOST
given := $(if $(DRY_RUN),DRY_RUN) $(foreach name,$(.VARIABLES),$(if $(filter command,$(origin $(name))),$(name)))
$(foreach goal,$(MAKECMDGOALS),$(if $(takes.$(goal)),$(foreach name,$(filter-out $(takes.$(goal)) CARGO_%,$(given)),\
	$(error make $(goal) does not take $(name), only $(takes.$(goal)); nothing was changed))))

# The scripts would report these only after the build.
$(if $(filter deploy upgrade,$(MAKECMDGOALS)),\
	$(if $(shell test -r $(inventory) || echo no),\
		$(error cannot read the inventory $(INVENTORY); see $(deploy_dir)/example.inventory for an example))\
	$(if $(shell type jq >/dev/null 2>&1 || echo no),$(error jq is missing on this machine; install the package jq)))

.PHONY: help deploy cluster-status rolling-restart upgrade rollback replace-node

help:
	@awk -F ':.*## ' '/^##/ { print "\n" substr($$0, 4) } /^[a-z].*## / { printf "  %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

## Deployment over ssh, each with INVENTORY=FILE (docs/guide/deploying.md)

deploy: ## Install a cluster of 3 or 5 nodes, and its gateways; BINARY=ARCHIVE|PACKAGE|PATH DRY_RUN=1
	@'$(deploy_dir)'/deploy.sh $(inventory) $(deploy_binary)

cluster-status: ## Show the nodes and the gateways
	@$(or $(local_status),'$(deploy_dir)'/status.sh $(inventory))

rolling-restart: ## Restart the nodes and the gateways, one at a time
	@'$(deploy_dir)'/roll.sh restart $(inventory)

upgrade: ## Roll out a new binary; BINARY=ARCHIVE|PACKAGE|PATH
	@'$(deploy_dir)'/roll.sh upgrade $(inventory) $(deploy_binary)

rollback: ## Return to the previous binary
	@'$(deploy_dir)'/roll.sh rollback $(inventory)

replace-node: ## Replace the node in SLOT=k with one on HOST='10.0.0.4 user=admin'
	@'$(deploy_dir)'/replace.sh $(inventory) '$(SLOT)' $(HOST)
