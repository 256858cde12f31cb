# Targets for developers: `make help` lists them.
# Each target installs what it needs into .venv/ and .tools/. Nothing is installed system-wide.

PYTHON ?= $(shell command -v python3.11 || command -v python3)
BIN := .venv/bin
export PATH := $(CURDIR)/.tools/bin:$(PATH)
# Tests start hundreds of processes. Without cached bytecode, each start would take twice as long.
unexport PYTHONDONTWRITEBYTECODE

# Includes directories, because they change when a file is deleted. `proto` itself is left out: it is a target.
PROTOS := $(shell find proto -mindepth 1 -type d -o -name '*.proto')
SOURCES := controller federation souverix tools tests hatch_build.py

# venv writes this file last, so an environment whose creation was interrupted does not have it.
VENV := $(BIN)/activate
RUNNABLE := .venv/.runnable
INSTALLED := .venv/.installed
BROWSER_FILES := .tools/.browser-files
DOCS_INSTALLED := .venv/.docs-installed
GENERATED := .venv/.generated
TOOLS := .tools/.complete

SEEDS ?= 1000
START ?= 0
BENCH ?=
STEPS ?=
AGAINST ?=
PAIRS ?=
TO ?= build/pictures
ENGINE ?= $(firstword $(shell command -v docker podman))
BASE ?= debian:bookworm-slim
# More workers than cores, because tests with processes mostly wait. Each worker starts whole federations.
TEST_WORKERS ?= 5
SYSTEM_TEST_WORKERS ?= 3
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt
PYTEST := $(BIN)/pytest tests --dist loadfile --no-loadscope-reorder

.PHONY: setup tools proto lint test-quick test system-tools test-system sim bench demo tour demo-check pictures docs constraints packages image clean help
.DEFAULT_GOAL := help

help: ## list all targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(INSTALLED) $(GENERATED) ## create .venv with the project (editable) and its development tools

$(VENV):
	@echo "Creating .venv ..."
	@$(PYTHON) -m venv .venv

$(INSTALLED): pyproject.toml client/pyproject.toml constraints.txt | $(VENV)
	$(PIP_INSTALL) -e ./client -e '.[dev]'
	touch $@ $(GENERATED) $(RUNNABLE)

# Only what the programs need. Python compiles the few modules that they import.
$(RUNNABLE): pyproject.toml client/pyproject.toml constraints.txt hatch_build.py $(PROTOS) | $(VENV)
	@echo "Installing Souverix into .venv ..."
	@$(PIP_INSTALL) --no-compile -e ./client -e '.[console]'
	@$(BIN)/python -c 'import controller.app, souverix.fleetsim.main'
	@touch $@

proto: $(INSTALLED) ## rebuild the generated packages of the contract from proto/
	$(BIN)/python hatch_build.py
	touch $(GENERATED)

$(GENERATED): $(INSTALLED) hatch_build.py $(PROTOS)
	$(BIN)/python hatch_build.py
	touch $@

tools: $(BROWSER_FILES) ## install etcd, etcdctl, buf, grpcurl and jemalloc into .tools, and fetch what the console sends to browsers
	$(PYTHON) tools/install.py
	touch $(TOOLS)

$(TOOLS): tools/install.py $(BROWSER_FILES)
	$(PYTHON) tools/install.py
	touch $@

$(BROWSER_FILES): tools/browser_files.py
	@$(PYTHON) tools/browser_files.py
	@mkdir -p $(@D) && touch $@

lint: setup $(TOOLS) ## check style, types, imports between packages, and the .proto files
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/mypy $(SOURCES)
	$(BIN)/shellcheck --external-sources --source-path=SCRIPTDIR .ci/* $(filter-out %.jq,$(wildcard souverix/node/updaters/*)) deploy/examples/interconnect/interconnect deploy/compose/setup.sh deploy/debian/man-page deploy/debian/*.p* deploy/image/build
	$(BIN)/lint-imports
	buf lint
	buf format -d --exit-code
	$(BIN)/python -m tools.breaking

test-quick: setup ## run the tests that need no other process or network; use it at every change
	$(PYTEST) -n auto -m quick

test: setup $(TOOLS) ## run all tests except those of test-system
	$(PYTEST) -n $(TEST_WORKERS) -m "not system"

system-tools: setup $(TOOLS)
	$(PYTHON) tools/install.py --system

test-system: system-tools ## run the tests that need clusters, the host's tools, or minutes
	$(PYTEST) -n $(SYSTEM_TEST_WORKERS) -m system

sim: setup ## run simulated fleets: make sim SEEDS=10000 START=0
	$(BIN)/python -m tests.simulation --seeds $(SEEDS) --start $(START)

bench: setup $(TOOLS) ## run all benchmarks, or one: make bench BENCH=zone; AGAINST=commit PAIRS=1 compares with an earlier build
	$(BIN)/python -m tools.benchmarks$(if $(AGAINST),.against $(if $(PAIRS),--pairs $(PAIRS)) $(AGAINST)) $(BENCH)

demo: $(RUNNABLE) $(BROWSER_FILES) ## start a federation with a console and lines to try; needs only Python
	@$(BIN)/python -m tools.demo

tour: setup $(TOOLS) ## show a partition, a failover, a rollout and an air gap, and keep the controllers running
	$(BIN)/python -m tools.tour

demo-check: setup $(TOOLS) ## run the demo and the tour as tests, and exit; STEPS=1 only starts the tour
	$(BIN)/python -m tools.demo --check
	$(BIN)/python -m tools.tour --check$(if $(STEPS), --steps $(STEPS))

pictures: setup $(TOOLS) ## make pictures of the console, for the docs and to look at: make pictures TO=build/pictures
	$(BIN)/python -m tests.release.console.pictures $(TO)

$(DOCS_INSTALLED): $(INSTALLED)
	$(PIP_INSTALL) -e ./client -e '.[docs]'
	touch $@

docs: setup $(DOCS_INSTALLED) ## build the documentation, with its generated reference, into build/docs/site; needs npm
	$(BIN)/python -m tools.docs

constraints: setup $(DOCS_INSTALLED) ## update constraints.txt with the versions in .venv
	{ sed -n 1p constraints.txt; $(BIN)/pip freeze --exclude-editable; } > constraints.new
	mv constraints.new constraints.txt

packages: setup $(TOOLS) ## build the Debian packages, and the agent also for arm64 and as RPMs, into build/packages
	$(BIN)/python -m tools.packages

# Podman's own format knows no health checks.
image: setup $(TOOLS) ## build the container image souverix: make image ENGINE=podman BASE=debian:bookworm-slim
	$(BIN)/python -m tools.packages --native
	BUILDAH_FORMAT=docker $(ENGINE) build --file deploy/container/Containerfile --build-arg BASE=$(BASE) --tag souverix build/packages

clean: ## delete everything that make has created
	rm -rf .venv .tools souverix/console/static/vendor souverix/v1 souverix/agent souverix/internal souverix/etcdrpc souverix/contract.binpb build dist .mypy_cache .pytest_cache .ruff_cache .import_linter_cache
