# PYTHON sets the interpreter, and VENV the path of the virtual environment:
#   make test PYTHON=python3.15 VENV=.venv-3.15
PYTHON ?= python3
VENV ?= .venv

BIN := $(VENV)/bin
# An environment grows in three stages. Each has a file that says when it was installed.
PRODUCT := $(VENV)/.product
TOOLS := $(VENV)/.tools
EXTRAS := $(VENV)/.extras

# Let Python cache compiled modules, because tests start hundreds of processes.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help

.PHONY: help
help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

# Installing needs the network. So do it only if the environment is missing, or older than a
# pyproject.toml.
PROJECTS := pyproject.toml sdk/pyproject.toml
FOR_TESTS := -e '.[login,otel,s3]' -e 'sdk[cli]' --group dev
INSTALLING = @echo "make: installing into $(@D)"
# uv installs the many tools in seconds. But it cannot read the settings of pip, such as a mirror.
install = $(1)/bin/uv pip install --quiet --python $(1) $(2) || $(1)/bin/python -m pip install $(2)

$(VENV)/.created:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info[:2] != (3, 15))' || { \
		echo "make: Ritornello needs Python 3.15, but '$(PYTHON)' is:" \
			"$$($(PYTHON) --version 2>&1 || true). Choose one with PYTHON=..." >&2; \
		exit 1; }
	$(PYTHON) -m venv $(VENV)
	@touch $@

$(PRODUCT): $(PROJECTS) $(VENV)/.created
	$(INSTALLING)
	$(BIN)/python -m pip install --no-compile -e . -e 'sdk[cli]'
	@touch $@

$(TOOLS): $(PROJECTS) $(VENV)/.created
	$(INSTALLING)
	$(BIN)/python -m pip install --quiet uv
	$(call install,$(VENV),$(FOR_TESTS))
	@# Otherwise, each process of pytest would compile all tests of a new clone.
	$(BIN)/python -m pytest --collect-only -q > /dev/null || true  # the tests report errors
	@touch $(PRODUCT) $@

# For the tests with browsers, generated clients, pyright and Wagtail. That has a folder of its own,
# so that other tests do not see its packages.
NODE_MODULES := $(if $(shell command -v npm || true),$(patsubst %,%/node_modules/.installed,api sdk/typescript tests/clients))
$(EXTRAS): $(TOOLS) tests/sdk/django/wagtail.txt $(NODE_MODULES)
	$(call install,$(VENV),--group browser --group clients)
	rm -rf $(VENV)/wagtail
	$(call install,$(VENV),--target $(VENV)/wagtail -r tests/sdk/django/wagtail.txt)
	@touch $@

%/node_modules/.installed: %/package.json
	npm install --prefix $* --no-package-lock --ignore-scripts --no-audit --no-fund
	@touch $@

.PHONY: venv
venv: $(TOOLS) ## Install the product and the tools for lint and tests

# CHAOS=1 kills and pauses nodes from time to time.
CHAOS ?=
ifneq ($(filter-out 0 1 no yes false true,$(CHAOS)),)
$(error CHAOS is '$(CHAOS)', but must be 0 or 1)
endif
.PHONY: run
run: $(PRODUCT) ## Start three nodes, deliver webhooks with them, serve until Ctrl-C
	@$(BIN)/python -m examples.webhooks $(if $(filter 1 yes true,$(CHAOS)),--chaos)

# ONLY has paths, or other arguments for pytest. SUITE has options of `python -m tests.suite`.
ONLY ?=
SUITE ?=
.PHONY: test
ifeq ($(ONLY),)
test: $(TOOLS) ## Lint, and run the quick tests (2 minutes). ONLY=tests/sdk runs all tests of a folder
	@$(MAKE) --no-print-directory --jobs=2 --output-sync lint
	$(BIN)/python -m tests.suite --tier=quick $(SUITE)
else
test: $(EXTRAS)
	$(BIN)/python -m tests.suite $(SUITE) $(ONLY)
endif

.PHONY: test-all
test-all: test $(EXTRAS) site ## Run `make test`, and then each other test that CI runs (20 to 40 minutes)
	$(BIN)/python -m tests.suite --tier=rest --ignore=tests/benchmarks --second-try $(SUITE)

# `.ci/release --list` shows the parts, and the commit at which each has passed. CI_LOG is the log
# of a complete pass of CI at this commit, which then does not run again.
PARTS ?=
.PHONY: test-release
test-release: ## Check a release, or run some PARTS of that check; goes on where it stopped (up to 6 hours)
	.ci/release $(PARTS:%='%')

MINUTES ?= 60
.PHONY: search
search: $(TOOLS) ## Look for faults with new random seeds, for MINUTES=60
	$(BIN)/python -m tests.suite.search --minutes $(MINUTES)

# For example: SOAK="--minutes 3 --rate 10"
SOAK ?=
.PHONY: soak
soak: $(TOOLS) ## Load and kill nodes and workers, and look for losses and leaks (30 minutes)
	$(BIN)/python -m tests.soak $(SOAK)

# The oldest dependencies that we accept, for `make test-release`.
$(VENV)-lowest/.installed: $(PROJECTS)
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install uv
	$(@D)/bin/uv pip install --python $(@D) --resolution lowest-direct $(FOR_TESTS)
	@touch $@

.PHONY: wheel
wheel: $(TOOLS) ## Compile the most used modules, and build a wheel in dist/ (needs a C compiler)
	rm -f dist/ritornello_server-*.whl
	HATCH_BUILD_HOOKS_ENABLE=1 $(BIN)/python -m pip wheel --no-deps --wheel-dir dist .

# Without PIECES, it builds all: python npm chart site compiled image.
PIECES ?=
.PHONY: release
release: $(TOOLS) $(VENV)-release/.installed ## Build all files of a release in dist/release, and publish nothing
	VENV=$(VENV) .ci/build $(PIECES)

$(VENV)-release/.installed: .ci/build-tools.txt | $(TOOLS)
	$(BIN)/python -m venv --clear $(@D)
	$(@D)/bin/python -m pip install -r $<
	@touch $@

.PHONY: check-vendor
check-vendor: $(TOOLS) ## Compare the console's libraries with those in npm's registry (needs npm)
	$(BIN)/python -m tests.browser.check_vendor

# Check the client's types for Windows too, except for modules that are not used there.
ON_WINDOWS := --platform win32 --cache-dir .mypy_cache/windows --no-warn-unreachable \
	--follow-imports silent --exclude 'cli/(commands/demo|processes/(isolation|killing|main_thread|pid1|process_table|reloading|supervisor))|transport/folder|testing/cluster'
SOURCE := api/*.py api/ritornello_api cluster state sdk/ritornello* benchmarks compiled docs examples helm
# These functions may exceed the limit of complexity. Each has its reason beside it.
FLAT_AND_HOT := SessionOperations\.new|_prepare
.PHONY: lint lint-types lint-others
lint: lint-types lint-others ## Check style, formatting, types, imports and complexity

lint-types: $(TOOLS)
	$(BIN)/mypy

lint-others: $(TOOLS)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy $(ON_WINDOWS) sdk
	$(BIN)/lint-imports --no-logo
	@# Rank D begins at a complexity of 21. Unlike ruff, radon also counts `and` and `or`.
	@found=$$($(BIN)/radon cc --min D --show-complexity --show-closures $(SOURCE)) \
		&& ! echo "$$found" | grep '^ ' | grep -qvE ' ($(FLAT_AND_HOT)) - ' \
		|| { printf 'make: complexity above 20:\n%s\n' "$$found" >&2; exit 1; }
	$(BIN)/python compiled/check.py

.PHONY: format
format: $(TOOLS) ## Format the code and apply the safe fixes
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

.PHONY: docs
docs: $(TOOLS) ## Generate the pages of docs/ and the chart's files
	$(BIN)/python -m docs.generate

.PHONY: site
site: $(VENV)-site/.installed ## Build the manual as a website in site/; a broken link is an error
	$(VENV)-site/bin/mkdocs build

$(VENV)-site/.installed: docs/requirements.txt
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install --quiet --no-compile -r $<
	@touch $@

# The benchmarks for docs/performance.md.
# Others: growth and sizing, and run_counts, which guards an optimisation.
BENCHMARKS ?= peers workers failovers gray.simulated gray front_end client functions brokers activations guard operators stored memory history_search argument_search history_cost pauses
# COMPILED=0 measures pure Python instead of the server of `make wheel` and the Docker image.
COMPILED ?= 1
# Keeps the output of each benchmark's last run, unless that run failed.
RESULTS := build/bench
.PHONY: bench bench-chart
bench: $(VENV)-bench/.installed ## Measure the figures of docs/performance.md (two hours)
	$(if $(filter 1 yes true,$(COMPILED)),HATCH_BUILD_HOOKS_ENABLE=1) \
		$(VENV)-bench/bin/python -m pip install --no-deps --force-reinstall .
	@mkdir -p $(RESULTS); status=0; \
	for one in $(BENCHMARKS); do \
		printf '\n# %s\n\n' $$one; \
		out=$(RESULTS)/$$one; rm -f $$out.md $$out.status; \
		{ $(VENV)-bench/bin/python -u -m benchmarks.$$one; echo $$? >$$out.status; } | tee $$out.part; \
		case $$(cat $$out.status) in \
			0) ;; \
			3) echo "make: $$one missed a goal";; \
			*) echo "make: $$one failed" >&2; status=1; continue;; \
		esac; \
		mv $$out.part $$out.md; \
	done; \
	exit $$status  # a missed goal is no error, because speed depends on the machine

bench-chart: $(VENV)-bench/.installed ## Draw docs/comparison.svg from the results of `make bench`
	$(VENV)-bench/bin/python -m benchmarks.chart $(RESULTS) docs/comparison.svg

# Benchmarks need an optimised Python, so they have their own environment.
$(VENV)-bench/.installed: $(PROJECTS) $(wildcard benchmarks/*/requirements.txt)
	$(INSTALLING)
	"$$($(PYTHON) benchmarks/machine.py)" -m venv --clear $(VENV)-bench
	$(VENV)-bench/bin/python -m pip install -e . -e 'sdk[cli]' \
		$(addprefix -r ,$(filter %.txt,$^))
	@touch $@

.PHONY: clean
clean: ## Remove build output, caches and the virtual environments
	rm -rf build dist site .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	rm -rf api/answers.d.ts api/node_modules tests/clients/node_modules
	rm -rf $(addprefix sdk/typescript/,dist node_modules src/openapi.ts)
	for one in $(VENV) $(VENV)-*; do if [ -f $$one/pyvenv.cfg ]; then rm -rf $$one; fi; done
	find . -name .git -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +
