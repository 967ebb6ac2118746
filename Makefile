# PYTHON sets the interpreter, and VENV the path of the virtual environment:
#   make test PYTHON=python3.13 VENV=.venv-3.13
PYTHON ?= python3
VENV ?= .venv

BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
# Timeout for each test of `make test-long`, in seconds.
LONG_TIMEOUT_S := 3600

# Let Python cache compiled modules, because tests start hundreds of processes.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help

.PHONY: help
help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

# Installing needs the network. So do it only if the environment is missing, or older than a
# pyproject.toml. Without --quiet, pip shows its progress.
INSTALLING = @echo "make: installing Ritornello and its tools into $(@D); this can take a few minutes"

$(STAMP): pyproject.toml sdk/pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] < (3, 16))' || { \
		echo "make: Ritornello needs Python 3.11 to 3.15, but '$(PYTHON)' is:" \
			"$$($(PYTHON) --version 2>&1 || true). Choose one with PYTHON=..." >&2; \
		exit 1; }
	$(INSTALLING)
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install -e '.[dev]' -e 'sdk[cli]'
	@touch $@

.PHONY: venv
venv: $(STAMP) ## Create the virtual environment, and install everything

# CHAOS=1 kills and pauses nodes from time to time.
CHAOS ?=
ifneq ($(filter-out 0 1 no yes false true,$(CHAOS)),)
$(error CHAOS is '$(CHAOS)', but must be 0 or 1)
endif
.PHONY: run
run: $(STAMP) ## Start three nodes, deliver webhooks with them, serve until Ctrl-C
	@$(BIN)/python -m examples.webhooks $(if $(filter 1 yes true,$(CHAOS)),--chaos)

# Tests with these marks have targets of their own. pyproject.toml explains the marks.
USUAL := not long and not faults and not browser and not clients and not kubernetes and not install \
	and not login and not s3 and not postgres and not mariadb and not pgpool
QUICK := $(USUAL) and not slow and not alone

.PHONY: test
test: $(STAMP) ## Lint, then run the quick tests (3 to 5 minutes)
	$(MAKE) --no-print-directory -j2 lint compile-tests
	$(MAKE) --no-print-directory test-quick

.PHONY: test-quick
test-quick: $(STAMP) ## Run the quick tests, without lint
	$(BIN)/python -m pytest -n auto -m "$(QUICK) and not compiled"

.PHONY: test-slow
test-slow: $(STAMP) ## Run the tests that need more CPU time, and rolling upgrades (10 minutes)
	$(BIN)/python -m pytest -n auto -m "$(USUAL) and not compiled and slow"
	$(BIN)/python -m pytest -m "$(USUAL) and alone" tests/crash

# Without ALL=1, it leaves out tests whose code is the same today, and slow tests of pages.
ALL ?=
.PHONY: test-earlier
test-earlier: $(STAMP) ## Run the public tests of earlier releases against today's code (needs git)
	$(BIN)/python -m tests.earlier $(if $(filter 1 yes true,$(ALL)),--all)

.PHONY: test-cpython
test-cpython: $(STAMP) ## Run the interpreter's own tests of asyncio as functions, with a replay
	$(BIN)/python -m tests.cpython

# `.ci/release --list` shows the parts, and the commit at which each has passed.
PARTS ?=
.PHONY: test-release
test-release: ## Run everything, or some PARTS, before a version is raised; goes on where it stopped (hours)
	.ci/release $(PARTS:%='%')

# For example: SOAK="--minutes 3 --rate 10"
SOAK ?=
.PHONY: soak
soak: $(STAMP) ## Load and kill nodes and workers, and look for losses and leaks (30 minutes)
	$(BIN)/python -m tests.soak $(SOAK)

# Otherwise, each process of `pytest -n auto` would compile all tests of a new clone.
.PHONY: compile-tests
compile-tests: $(STAMP)
	@$(BIN)/python -m pytest --collect-only -q > /dev/null || true  # the tests report errors

# A few fast tests that use each dependency.
LOWEST := api/telemetry/test_logs.py api/test_main.py api/telemetry/test_metrics.py api/telemetry/test_tracing.py \
	api/websocket/test_protocol.py cluster/storage/test_journal.py sdk/test_client.py \
	sdk/test_session.py sdk/test_sync.py sdk/cli/test_output.py sdk/cli/test_sessions.py \
	api/security/test_login.py

.PHONY: test-lowest
test-lowest: $(VENV)-lowest/.installed ## Run some tests with the oldest allowed dependencies
	$(VENV)-lowest/bin/python -m pytest -n auto $(LOWEST:%=tests/%)

$(VENV)-lowest/.installed: pyproject.toml sdk/pyproject.toml
	$(INSTALLING)
	$(PYTHON) -m venv --clear $(VENV)-lowest
	$(VENV)-lowest/bin/python -m pip install uv
	$(VENV)-lowest/bin/uv pip install --python $(VENV)-lowest \
		--resolution lowest-direct -e '.[dev]' -e 'sdk[cli]'
	@touch $@

.PHONY: wheel
wheel: $(STAMP) ## Compile the most used modules, and build a wheel in dist/ (needs a C compiler)
	rm -f dist/ritornello_server-*.whl
	HATCH_BUILD_HOOKS_ENABLE=1 $(BIN)/python -m pip wheel --no-deps --wheel-dir dist .

# Without PIECES, it builds all: python npm chart site compiled image.
PIECES ?=
.PHONY: release
release: $(STAMP) $(VENV)-release/.installed ## Build all files of a release in dist/release, and publish nothing
	VENV=$(VENV) .ci/build $(PIECES)

$(VENV)-release/.installed: .ci/build-tools.txt | $(STAMP)
	$(BIN)/python -m venv --clear $(@D)
	$(@D)/bin/python -m pip install -r $<
	@touch $@

.PHONY: test-packages
test-packages: $(STAMP) tests/clients/node_modules/.installed ## Install the files of `make release`, and follow the README (needs root)
	$(BIN)/python -m pytest -m install --timeout=1200 --verbose tests/release

# Neither the tests nor the processes that they start may import the server's sources instead.
COMPILED_TESTS = $(VENV)-compiled/bin/python -m pytest -n auto -o pythonpath=". sdk"

.PHONY: test-compiled
test-compiled: $(VENV)-compiled/.installed ## Run the server's quick tests compiled (needs a C compiler)
	$(COMPILED_TESTS) -m "$(QUICK)" $(addprefix tests/,api cluster compiled formats simulation state)

.PHONY: test-compiled-all
test-compiled-all: $(VENV)-compiled/.installed ## Run all quick and slow tests with the compiled server
	$(COMPILED_TESTS) -m "$(USUAL) and not alone"

# The image's Python environment, made from nothing as in the Dockerfile.
$(VENV)-compiled/.installed: pyproject.toml sdk/pyproject.toml \
		$(shell find api/ritornello_api cluster compiled state -type f -not -name '*.pyc')
	$(PYTHON) -m venv --clear $(VENV)-compiled
	HATCH_BUILD_HOOKS_ENABLE=1 $(VENV)-compiled/bin/python -m pip install '.[login,otel,s3]' './sdk[cli]'
	$(VENV)-compiled/bin/ritornello-server --version && $(VENV)-compiled/bin/ritornello --version
	$(VENV)-compiled/bin/python -m pip install 'ritornello-server[dev]' -e 'sdk[cli]'
	@touch $@

# These tests run one at a time. Simulations use all cores, and the real clusters of the crash tests
# elect one leader after another if they get too little CPU time.
ALONE := tests/crash tests/simulation
LONG = HYPOTHESIS_PROFILE=long $(BIN)/python -m pytest --timeout=$(LONG_TIMEOUT_S) \
	-m "not compiled and not browser and not clients and not kubernetes and not install and not s3 \
	and not login and not postgres and not mariadb and not pgpool"

# Arguments for pytest that choose some tests of `test-long` or `test-kubernetes`.
ONLY ?=
.PHONY: test-long
test-long: $(STAMP) ## Run all tests, including long ones, with many more random examples
ifneq ($(ONLY),)
	$(LONG) $(ONLY)
else
	$(LONG) -n auto $(ALONE:%=--ignore=%); status=$$?; $(LONG) $(ALONE) && exit $$status
endif

.PHONY: test-faults
test-faults: $(STAMP) ## Test power cuts, full disks and alerts (needs root)
	$(BIN)/python -m pytest -m "faults and not long" --timeout=600

.PHONY: test-kubernetes
test-kubernetes: $(STAMP) ## Test image and chart on a real Kubernetes (see tests/kubernetes/README.md)
	$(BIN)/python -m pytest -m "kubernetes and not long" --timeout=1800 --verbose $(or $(ONLY),tests/kubernetes)

.PHONY: test-install
test-install: $(STAMP) ## Install the last commit in each way of the manual (needs the network)
	$(BIN)/python -m pytest -m install --timeout=600 tests/test_install.py

.PHONY: test-browser
test-browser: $(VENV)/.browser site ## Test the console and the site in a browser (needs Chromium: apt-get install chromium)
	$(BIN)/python -m pytest -m browser tests/browser tests/doors

.PHONY: test-clients
test-clients: $(VENV)/.clients tests/clients/node_modules/.installed sdk/typescript/node_modules/.installed ## Test clients in Java, TypeScript and JavaScript (needs a JDK and npm)
	$(BIN)/python -m pytest -m clients --timeout=600 tests/clients tests/doors

.PHONY: test-s3
test-s3: $(STAMP) ## Test large values and backups in a real S3 server (needs `weed` of SeaweedFS, from conda-forge)
	$(BIN)/python -m pytest -m s3 tests/sdk/functions/test_s3.py tests/api/commands/test_bucket.py

.PHONY: test-login
test-login: $(VENV)/.browser ## Test the login with a real provider (needs Glewlwyd, oauth2-proxy and Chromium)
	$(BIN)/python -m pytest -m login tests/browser/test_login.py

.PHONY: test-postgres
test-postgres: $(VENV)/wagtail/.installed ## Test Django, Wagtail and SQLAlchemy with a real PostgreSQL (needs its server)
	WAGTAIL_PATH=$(abspath $(<D)) $(BIN)/python -m pytest -m postgres tests/sdk

# In a folder of its own, so that other tests do not see its packages.
$(VENV)/wagtail/.installed: tests/sdk/django/wagtail.txt $(STAMP)
	rm -rf $(@D)
	$(BIN)/python -m pip install --target $(@D) -r $<
	@touch $@

.PHONY: test-mariadb
test-mariadb: $(STAMP) ## Test the outbox with a real MariaDB (needs its server)
	$(BIN)/python -m pytest -m mariadb tests/sdk/outbox

.PHONY: test-pgpool
test-pgpool: $(STAMP) ## Test the outbox behind Pgpool-II, with a standby that lags (needs PostgreSQL too)
	$(BIN)/python -m pytest -m pgpool tests/sdk/outbox

.PHONY: test-django
test-django: $(STAMP) ## Run the slow tests of Django with Django 6 (needs Python 3.12 or later)
	$(BIN)/python -c 'import django.tasks'  # or its tests would be skipped
	$(BIN)/python -m pytest -n auto -m "$(USUAL) and slow" -k django tests/sdk

# Extras that only one target needs.
$(VENV)/.browser $(VENV)/.clients: $(STAMP)
	$(BIN)/python -m pip install -e '.[$(@F:.%=%)]'
	@touch $@

.PHONY: check-vendor
check-vendor: $(STAMP) ## Compare the console's libraries with those in npm's registry (needs npm)
	$(BIN)/python -m tests.browser.check_vendor

.PHONY: lint-console
lint-console: $(STAMP) api/node_modules/.installed ## Check the console's JavaScript (needs npm)
	$(BIN)/python -m tests.browser.console_types > api/answers.d.ts
	cd api && node_modules/.bin/biome lint --error-on-warnings && node_modules/.bin/tsc

%/node_modules/.installed: %/package.json
	npm install --prefix $* --no-package-lock --ignore-scripts --no-audit --no-fund
	@touch $@

# Number of simulated clusters. Each takes about a second of CPU time. Without FIRST, they are random.
SEEDS ?= 1000
FIRST ?=
.PHONY: simulate
simulate: $(STAMP) ## Run SEEDS=1000 simulations of clusters under faults, from the seed FIRST on
	$(BIN)/python -m tests.simulation --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST))

# Check the client's types for Windows too, except for modules that are not used there.
ON_WINDOWS := --platform win32 --cache-dir .mypy_cache/windows --no-warn-unreachable \
	--follow-imports silent --exclude 'cli/(commands/demo|worker/(first_process|isolation|killing|processes|reloading))|core/folder|testing/cluster'
.PHONY: lint
lint: $(STAMP) ## Check style, formatting, types and imports
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy $(ON_WINDOWS) sdk
	$(BIN)/lint-imports --no-logo
	$(BIN)/python compiled/check.py

.PHONY: format
format: $(STAMP) ## Format the code and apply the safe fixes
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

.PHONY: docs
docs: $(STAMP) ## Generate the pages of docs/ and the chart's files
	$(BIN)/python -m docs.generate

.PHONY: site
site: $(VENV)-site/.installed ## Build the manual as a website in site/; a broken link is an error
	$(VENV)-site/bin/mkdocs build

$(VENV)-site/.installed: docs/requirements.txt
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install -r $<
	@touch $@

# The benchmarks for docs/performance.md.
# Others: cluster, growth, results, run_costs, run_counts, sizing, state_machine.
BENCHMARKS ?= peers failovers front_end client functions activations operators stored history_search history_cost
# COMPILED=0 measures pure Python instead of the server of `make wheel` and the Docker image.
COMPILED ?= 1
.PHONY: bench
bench: $(VENV)-bench/.installed ## Measure the figures of docs/performance.md (an hour)
	$(if $(filter 1 yes true,$(COMPILED)),HATCH_BUILD_HOOKS_ENABLE=1) \
		$(VENV)-bench/bin/python -m pip install --no-deps --force-reinstall .
	@status=0; \
	for one in $(BENCHMARKS); do \
		printf '\n# %s\n\n' $$one; \
		$(VENV)-bench/bin/python -m benchmarks.$$one; \
		case $$? in \
			0) ;; \
			3) echo "make: $$one missed a goal";; \
			*) echo "make: $$one failed" >&2; status=1;; \
		esac; \
	done; \
	exit $$status  # a missed goal is no error, because speed depends on the machine

# Benchmarks need an optimised Python, so they have their own environment.
$(VENV)-bench/.installed: pyproject.toml sdk/pyproject.toml benchmarks/function_peers/requirements.txt
	$(INSTALLING)
	"$$($(PYTHON) benchmarks/machine.py)" -m venv --clear $(VENV)-bench
	$(VENV)-bench/bin/python -m pip install -e . -e 'sdk[cli]' \
		-r benchmarks/function_peers/requirements.txt
	@touch $@

.PHONY: clean
clean: ## Remove build output, caches and the virtual environments
	rm -rf build dist site .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	rm -rf api/answers.d.ts api/node_modules tests/clients/node_modules
	rm -rf $(addprefix sdk/typescript/,dist node_modules src/openapi.ts)
	for one in $(VENV) $(VENV)-bench $(VENV)-compiled $(VENV)-lowest $(VENV)-release $(VENV)-site $(VENV)-3.*; do if [ -f $$one/pyvenv.cfg ]; then rm -rf $$one; fi; done
	find . -name .git -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +
