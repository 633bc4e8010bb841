# Lists, checks and runs the suites of tests/suites.mk; see CONTRIBUTING.md.

TIERS := ci full release manual
TIER ?= ci full
SUITE_TIMEOUT ?= 60m
logs := $(TARGET_DIR)/test-all
# Named after make's PID, so that a second run cannot change this one's verdict.
summary := '$(logs)'/summary.$$PPID
tools := $(TARGET_DIR)/tools
export PATH := $(tools)/bin:$(PATH):/usr/sbin:/sbin

define newline


endef

# `$(call suite,NAME,TIER,REQUIREMENTS) := DESCRIPTION` registers a suite. It expands to the description's variable.
suites :=
suite = $(strip $(if $(filter $1,$(suites)),$(error there are two suites named $1; rename one)) \
	$(if $(filter-out $(TIERS),$(or $2,none)),$(error suite $1 has the unknown tier '$2'; choose from: $(TIERS))) \
	$(if $4,$(error separate the requirements of suite $1 with spaces)) \
	$(eval suites += $1) $(eval tier.$1 := $2) $(eval needs.$1 := $(sort $3)) about.$1)

SUITE_TABLE ?= tests/suites.mk
include $(SUITE_TABLE)
.PHONY: suites test-deps test-all $(suites)

# $(call missing,SUITES): their unmet requirements.
missing = $(shell PATH=$(call quote,$(PATH)); $(foreach need,$(sort $(foreach name,$1,$(needs.$(name)))),\
	{ $(or $(probe.$(need)),type $(need)); } >/dev/null 2>&1 || echo $(need);))
unmet = $(if $(call missing,$1),needs $(call missing,$1))
packages = $(filter-out $(not_packages),$(call missing,$1))
remedy = $(if $(call packages,$1),; make test-deps ONLY=$1 installs the packages)
selected = $(or $(strip \
	$(foreach name,$(filter-out $(suites),$(ONLY) $(SKIP)),$(error unknown suite $(name); make suites lists them)) \
	$(foreach name,$(filter-out $(TIERS),$(TIER)),$(error unknown tier $(name); choose from: $(TIERS))) \
	$(filter-out $(SKIP),$(or $(ONLY),$(foreach name,$(suites),$(if $(filter $(TIER),$(tier.$(name))),$(name)))))),\
	$(error no suite is selected; change TIER or ONLY or SKIP))

# Check this before building anything.
$(foreach name,$(filter $(suites),$(MAKECMDGOALS)),$(if $(call missing,$(name)),\
	$(error $(name) $(call unmet,$(name))$(call remedy,$(name)))))

## Test suites (CONTRIBUTING.md)

suites: TIER := $(TIERS)
suites: ## List the suites; `make NAME` runs one
	@$(foreach name,$(selected),printf '%-19s %-8s %s\n' $(name) $(tier.$(name)) \
		$(call quote,$(about.$(name))$(if $(call missing,$(name)), [$(call unmet,$(name))]));)

apt = $(if $(filter 0,$(shell id -u)),,sudo) env DEBIAN_FRONTEND=noninteractive apt-get -qq
debian = $(strip $(foreach need,$(call packages,$(selected)),$(if $(conda.$(need)),,$(need))))
conda = $(or $(shell command -v micromamba || command -v conda),\
	$(error install micromamba or conda, or put $(need) $(conda.$(need)) on the PATH))

test-deps: ## Install the suites' packages from Debian and conda-forge; TIER= ONLY= SKIP=
	$(if $(debian),$(apt) update && $(apt) install --yes --no-install-recommends $(debian))
	$(foreach need,$(call missing,$(selected)),$(if $(conda.$(need)),\
		'$(conda)' create --yes --quiet --prefix '$(tools)/$(need)' --override-channels --channel conda-forge \
		$(need)=$(conda.$(need)) && mkdir -p '$(tools)/bin' && ln -sf ../$(need)/bin/$(need) '$(tools)/bin'$(newline)))

# $(call run,NAME): sets `result` and `note`.
# - Without the sync, the writeback of an earlier suite's files would stall the nodes.
# - Ctrl-C does not reach the process group of `timeout`, so the kernel signals it when this shell ends.
# - A test that finds the machine unsuitable prints `skipped: REASON` and passes; see `skip` in the harness.
run = sync --file-system '$(logs)'; unset ONLY SKIP TIER MAKEFLAGS MAKEOVERRIDES LANGUAGE; \
	setpriv --pdeathsig TERM timeout --verbose --kill-after 10 $(SUITE_TIMEOUT) \
		env LC_MESSAGES=C make --no-print-directory $1 >'$(logs)/$1.log' 2>&1 </dev/null & \
	if ! wait $$!; then result=FAILED note='see $(logs)/$1.log'; $(if $(CI),cat,tail -n 60) '$(logs)/$1.log'; \
	elif grep -q "Nothing to be done for .$1" '$(logs)/$1.log'; then result=FAILED note='it has no recipe'; \
	elif note=$$(grep -aoPm 1 '(^|\.\.\. )skipped: \K.*' '$(logs)/$1.log'); then result=skipped; else result=passed; fi

# The logs are long, and a CI service may keep only the end of the output.
failure_lines := FAILED|panicked at|^error|^make.*\*\*\*
print_failures = for name in $$(awk '$$2 == "FAILED" { print $$1 }' $(summary)); do printf '\nFirst errors of %s\n' $$name; \
	grep -aE --max-count 3 --after-context 8 '$(failure_lines)' '$(logs)'/$$name.log || true; done

test-all: ## Run the suites of TIER='ci full' (root, an idle machine); ONLY='name name' SKIP='name name'
	@$(if $(call missing,$(selected)),echo 'some suites will be skipped: this run $(call unmet,$(selected)); see make test-deps')
	@mkdir -p '$(logs)' && : >$(summary) && echo 'logs: $(logs)/NAME.log'
	$(foreach name,$(selected),@$(if $(call missing,$(name)),result=skipped note='$(call unmet,$(name))',$(call run,$(name))); \
		printf '%-19s %-7s %5d s%s\n' $(name) $$result $$SECONDS "$${note:+  $$note}" | tee -a $(summary)$(newline))
	@$(print_failures)
	@awk 'NR == 1 { print "\nSummary" } { print; count[$$2]++; total += $$3 } END { printf "%-27s %5d s\n", "total", total; \
		printf "%d passed, %d failed, %d skipped\n", count["passed"], count["FAILED"], count["skipped"]; \
		exit count["passed"] < NR }' $(summary)
