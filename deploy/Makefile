# The deployment over ssh; see docs/guide/deploying.md. The repository's Makefile includes this file. With the release
# files, link to it from the directory of your inventory.

deploy_dir := $(shell dirname "$$(realpath '$(lastword $(MAKEFILE_LIST))')")
$(if $(shell test -f '$(deploy_dir)/ticketing.service' || echo no),\
	$(error the deployment's files are not in $(deploy_dir); link to this Makefile with ln -s instead of copying it))
# This binary runs the deployment, whichever one the hosts get.
own_binary ?= $(shell realpath -m '$(deploy_dir)/../../bin/ticketing')
quote = '$(subst ','\'',$1)'
deploy_binary = $(call quote,$(or $(BINARY),$(own_binary)))
# $(call required,VARIABLE): its quoted value.
required = $(call quote,$(or $($1),$(error $1 is not set; see `make help`)))
inventory = $(call required,INVENTORY)
deployer = exec '$(own_binary)' deploy --files '$(deploy_dir)' $(if $(DRY_RUN),--dry-run)

# An ignored DRYRUN=1 or SLOT=1 would change more than the operator intends, so these targets refuse other variables.
takes.rolling-restart := INVENTORY DRY_RUN HEALTHY_S MAJORITY_S BINARY
takes.rollback := $(takes.rolling-restart)
takes.replace-node := $(takes.rollback) SLOT HOST CHANGE_ADDRESSES
takes.upgrade := $(takes.rollback) COMMIT
takes.deploy := $(takes.upgrade) RESTORE CHANGE_ADDRESSES
on_command_line := $(foreach name,$(.VARIABLES),$(if $(filter command,$(origin $(name))),$(name)))
given := $(if $(DRY_RUN),DRY_RUN) $(on_command_line)
$(foreach goal,$(MAKECMDGOALS),$(if $(takes.$(goal)),$(foreach name,$(filter-out $(takes.$(goal)) CARGO_%,$(given)),\
	$(error make $(goal) does not take $(name), only $(takes.$(goal)); nothing was changed))))
# DRY_RUN=0 would be a dry run too, and succeed without deploying.
$(foreach goal,$(MAKECMDGOALS),$(if $(takes.$(goal)),$(if $(filter-out 1,$(DRY_RUN)),\
	$(error DRY_RUN=$(DRY_RUN) is invalid; set DRY_RUN=1 for a dry run, or else unset it; nothing was changed))))
# Consent counts only on the command line, because the environment would give it to every later run too.
consent := $(if $(filter CHANGE_ADDRESSES,$(on_command_line)),$(if $(filter-out 1,$(or $(CHANGE_ADDRESSES),0)),\
	$(error CHANGE_ADDRESSES=$(CHANGE_ADDRESSES) is invalid; set it to 1, or else omit it; nothing was changed),\
	--change-addresses))
# Likewise, a BINARY in the environment is meant for an upgrade, and would have the other targets refused.
named_binary := $(if $(filter BINARY,$(on_command_line)),$(if $(BINARY),--binary $(call quote,$(BINARY))))

# The binary would report this only after its build.
$(if $(filter deploy upgrade,$(MAKECMDGOALS)),$(if $(shell test -r $(inventory) || echo no),\
	$(error cannot read the file that INVENTORY names; see $(deploy_dir)/example.inventory for an example)))

.PHONY: help deploy cluster-status rolling-restart upgrade rollback replace-node

help:
	@awk -F ':.*## ' '/^##/ { print "\n" substr($$0, 4) } /^[a-z].*## / { printf "  %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

## Deployment over ssh, each with INVENTORY=FILE; DRY_RUN=1 prints the steps (docs/guide/deploying.md)

deploy: ## Install a cluster of 3 or 5 nodes, and its gateways; BINARY=ARCHIVE|PACKAGE|PATH RESTORE=SERIAL CHANGE_ADDRESSES=1
	@$(deployer) apply $(consent) $(inventory) $(deploy_binary) $(if $(filter RESTORE,$(on_command_line)),--restore '$(RESTORE)')

cluster-status: ## Show the nodes and the gateways
	@$(or $(local_status),$(deployer) status $(inventory))

rolling-restart: ## Restart the nodes and the gateways, one at a time; BINARY=FILE if it asks for that
	@$(deployer) restart $(named_binary) $(inventory)

upgrade: ## Roll out a new binary; BINARY=ARCHIVE|PACKAGE|PATH
	@$(deployer) upgrade $(inventory) $(deploy_binary)

rollback: ## Return to the previous binary; BINARY=FILE if it asks for that
	@$(deployer) rollback $(named_binary) $(inventory)

replace-node: ## Replace the node in SLOT=k with one on HOST='10.0.0.4 user=admin'; BINARY=FILE if it asks for that
	@$(deployer) replace $(consent) $(named_binary) $(inventory) $(call required,SLOT) $(call required,HOST)
