# Development targets. Run `make help` to list them.
# Targets install their dependencies into .venv/ and .tools/. Nothing is installed system-wide.

BIN := .venv/bin
# venv writes this file last, so it is missing if creating the environment was interrupted.
VENV := $(BIN)/activate
# Evaluated on each use, because an earlier goal can delete the environment, as in `make clean setup`.
PYTHON ?= $(shell test -e $(VENV) && echo $(BIN)/python || tools/find-python || echo python3)
export PATH := $(CURDIR)/.tools/bin:$(PATH)
# Tests start hundreds of processes. Without cached bytecode, each start would take twice as long.
unexport PYTHONDONTWRITEBYTECODE

# Directories are included so that deleting a file triggers a rebuild. `proto` itself is excluded, because it is also a
# target name.
PROTOS := $(shell find proto -mindepth 1 -type d -o -name '*.proto')
SOURCES := controller federation souverix tools tests client/examples hatch_build.py

RUNNABLE := .venv/.runnable
INSTALLED := .venv/.installed
DOCS_INSTALLED := .venv/.docs-installed
GENERATED := .venv/.generated

SEEDS ?= 1000
START ?= 0
# For `make chaos`. By default, the seed is random. With PLANTED=1, the run must catch planted bugs.
SEED ?=
DURATION_S ?= 600
PLANTED ?=
BENCH ?=
# With CHECK=1, the demo verifies its own output and exits.
CHECK ?=
# The demo's event log backend: etcd or sqlite. By default, etcd if it is available.
LOG =
UPGRADE ?=
AGAINST ?=
PAIRS ?=
TO ?= build/pictures
ENGINE ?= $(firstword $(shell command -v docker podman))
BASE ?= debian:bookworm-slim
# Process tests spend much of their time waiting, so two cores can keep more than two workers busy.
PROCESS_WORKERS ?= 4
UV := $(BIN)/python tools/run_uv.py
UV_INSTALL := $(UV) pip install --quiet --constraint requirements.lock --build-constraint requirements.lock
INSTALL_TOOLS = @$(PYTHON) tools/install.py
PYTEST := $(BIN)/pytest --dist loadfile --no-loadscope-reorder
IN_PROCESS_TESTS := tests/journey tests/fleet tests/simulation tests/scenarios tests/unit
QUICK_TESTS := smoke or not federation

.PHONY: setup tools browser-files proto lint test test-federation test-all test-tools test-process sim ground-truth chaos bench demo demo-tools pictures docs lock packages release image clean help
.DEFAULT_GOAL := help

help: ## list all targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(INSTALLED) $(GENERATED) ## create .venv with the project (editable) and its development tools

$(VENV):
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15) and "error: Souverix needs Python 3.15 or later with venv; add it to PATH, or set PYTHON")'
	@echo "Creating .venv ..."
	@$(PYTHON) -m venv .venv

$(INSTALLED): pyproject.toml requirements.lock | $(VENV)
	$(UV_INSTALL) -e . -r pyproject.toml --all-extras --group dev
	touch $@

# Installs only the runtime dependencies, and imports the entry points once to cache their bytecode.
$(RUNNABLE): pyproject.toml requirements.lock hatch_build.py $(PROTOS) | $(VENV)
	@echo "Installing Souverix into .venv ..."
	@$(UV_INSTALL) -e '.[console]' --reinstall-package souverix-control-plane
	@$(BIN)/python -c 'import controller.app, souverix.fleetsim.main'
	@touch $@

proto: $(INSTALLED) ## regenerate the Python API packages from proto/
	$(BIN)/python hatch_build.py
	touch $(GENERATED)

$(GENERATED): $(INSTALLED) hatch_build.py $(PROTOS)
	$(BIN)/python hatch_build.py
	touch $@

tools: browser-files ## install etcd, etcdctl, buf, grpcurl, promtool and jemalloc into .tools
	$(INSTALL_TOOLS) etcd etcdctl buf grpcurl promtool jemalloc

browser-files:
	@$(PYTHON) tools/browser_files.py

lint: setup ## check style, types (except in tests), imports between packages, and the .proto files
	$(INSTALL_TOOLS) buf
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/mypy $(filter-out tests,$(SOURCES))
	$(BIN)/shellcheck --external-sources --source-path=SCRIPTDIR .ci/* tools/find-python client/examples/*/*.sh souverix/node/updaters/* deploy/examples/interconnect/interconnect deploy/examples/interconnect/inspect-stir deploy/examples/*/release/*.sh $(filter-out %.toml,$(wildcard deploy/examples/*/release/scripts/*)) deploy/examples/bundle-transfer/souverix-bundles deploy/compose/*.sh deploy/debian/man-page deploy/debian/*.p* deploy/image/build
	$(BIN)/lint-imports
	buf lint
	buf format -d --exit-code
	$(BIN)/python -m tools.breaking

test: test-tools ## run the quick tests, and one end-to-end test with real processes
	$(PYTEST) -n auto -m '$(QUICK_TESTS)' $(IN_PROCESS_TESTS)
	@echo "Left out: the federation tests (fleet, simulation, several controllers), except for their smoke tests."
	@echo "  make test-federation   runs those tests"
	@echo "  make test-all          runs them together with the tests above"
	@echo "  make test-process      runs the tests that use real processes and sockets"

test-federation: test-tools ## run the in-process tests that `make test` leaves out
	$(PYTEST) -n auto -m 'not ($(QUICK_TESTS))' $(IN_PROCESS_TESTS)

test-all: test-tools ## run both `make test` and `make test-federation`
	$(PYTEST) -n auto $(IN_PROCESS_TESTS)

test-tools: setup browser-files
	$(INSTALL_TOOLS) etcd

test-process: setup tools ## run the tests that use real processes and sockets
	$(PYTEST) -n $(PROCESS_WORKERS) tests/process

sim: setup ## run simulated fleets: make sim SEEDS=10000 START=0
	$(BIN)/python -m tests.simulation --seeds $(SEEDS) --start $(START)

ground-truth: SEEDS = 200
ground-truth: setup ## compare reported statuses with the truth: make ground-truth SEEDS=200 START=0
	$(BIN)/pytest -n auto tests/fleet/ground_truth --seeds $(SEEDS) --first-seed $(START)

chaos: setup ## inject faults into real processes, and check the history: make chaos SEED=1 DURATION_S=600
	$(INSTALL_TOOLS) etcd grpcurl
	$(BIN)/python -m tools.chaos --duration-s $(DURATION_S)$(if $(SEED), --seed $(SEED))$(if $(PLANTED), --planted)

bench: setup tools ## run all benchmarks, or one: make bench BENCH=zone; AGAINST=commit PAIRS=1 compares with an earlier build
	$(if $(filter export,$(or $(BENCH),export)),$(INSTALL_TOOLS) kafka)
	$(BIN)/python -m tools.benchmarks$(if $(AGAINST),.against $(if $(PAIRS),--pairs $(PAIRS)) $(AGAINST)) $(BENCH)

demo: ## start a federation with sample data and a console; needs only Python
	@$(MAKE) --silent --jobs=3 $(RUNNABLE) browser-files demo-tools
	@$(BIN)/python -m tools.demo$(if $(LOG), --log $(LOG))$(if $(CHECK), --check)

demo-tools:
	$(if $(filter sqlite,$(LOG)),,$(INSTALL_TOOLS) etcd)
	$(if $(CHECK),$(INSTALL_TOOLS) grpcurl)

pictures: setup tools ## take console screenshots: make pictures TO=build/pictures
	$(BIN)/python -m tests.release.console.pictures $(TO)

$(DOCS_INSTALLED): $(INSTALLED)
	$(UV_INSTALL) --group docs
	touch $@

docs: setup $(DOCS_INSTALLED) ## build the documentation, with its generated reference, into build/docs/site; needs npm
	$(BIN)/python -m tools.docs

# uv.lock would record the URL of the package index, so the lock is a requirements file with hashes.
lock: | $(VENV) ## update requirements.lock after a change to pyproject.toml; UPGRADE=grpcio also upgrades a package
	$(UV) pip compile --quiet pyproject.toml --all-extras --group dev --group docs --universal --python-version 3.15 \
		--generate-hashes --custom-compile-command 'make lock' \
		$(addprefix --upgrade-package=,$(UPGRADE)) --output-file requirements.lock

packages: setup ## build the Debian packages, plus arm64 and RPM agent packages, into build/packages
	$(BIN)/python -m tools.packages

release: setup ## build the wheels and packages, with checksums and an SBOM, into build/release; publishes nothing
	$(BIN)/python -m tools.packages --release

# Use the Docker image format, because Podman's default OCI format does not support HEALTHCHECK.
image: setup ## build the container image: make image ENGINE=podman BASE=debian:bookworm-slim
	$(BIN)/python -m tools.packages --native
	BUILDAH_FORMAT=docker $(ENGINE) build --file deploy/container/Containerfile --build-arg BASE=$(BASE) --tag souverix build/packages

clean: ## delete everything that make has created
	rm -rf .venv .tools souverix/console/static/vendor souverix/v1 souverix/agent souverix/internal souverix/etcdrpc souverix/contract.binpb build dist .mypy_cache .pytest_cache .ruff_cache .import_linter_cache
