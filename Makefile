# `make demo` needs only Python 3.11 or newer; everything else is installed into .venv.
# .python-version names the newest version for which all libraries have builds.
PYTHON ?= $(shell for python in python$$(cat .python-version) python3.13 python3.12 python3.11 python3 /usr/bin/python3; do \
	$$python -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 11))' 2>/dev/null \
	&& echo $$python && break; done)
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/pip install --quiet --disable-pip-version-check
RUNTIME := $(VENV)/.runtime-installed
DEV := $(VENV)/.dev-installed
LIBRARIES := $(VENV)/.libraries-installed
DOCS := $(VENV)/.docs-installed

.PHONY: help demo venv libraries lint check test test-all docs proto pins dist packages release clean

# A target is listed with the text after its "##". A line that begins with "##" is a heading.
help:
	@awk -F ':.*## ' '/^## / { print "\n" substr($$0, 4) } /^[a-z0-9-]+:.*## / { printf "make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

$(RUNTIME): pyproject.toml
	@test -x $(BIN)/pip || test -n "$(PYTHON)" || { \
		echo "Python 3.11 or newer with venv is needed (on Debian: apt install python3-venv)"; exit 1; }
	test -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
	$(PIP) -e '.[speed]'
	@touch $@

# Tests import a small part of these packages, and compiling all of them takes most of pip's time.
$(DEV): $(RUNTIME)
	$(PIP) --no-compile -e '.[speed,dev]'
	@touch $@

$(LIBRARIES): $(DEV)
	$(PIP) --no-compile -e '.[speed,dev,libraries,docs]'
	@touch $@

$(DOCS): $(RUNTIME)
	$(PIP) -e '.[speed,docs]'
	@touch $@

demo: $(RUNTIME) ## start three servers on this machine for a guided tour; installs what it needs
	$(BIN)/dqlite-py demo

venv: $(DEV) ## create .venv with all development tools

libraries: $(LIBRARIES) ## also install the third-party libraries that tests/interop/libraries runs

lint: $(DEV) ## check formatting, types, import contracts and generated code
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python proto/generate.py --check

check: $(LIBRARIES) ## run the tests of the packages that changed since main
	$(BIN)/python -m tests.run --changed $(TEST_OPTIONS)

test: $(DEV) ## run the core tests; it needs only Python and make
	$(BIN)/python -m tests.run --level core $(TEST_OPTIONS)

test-all: $(LIBRARIES) ## run all quick tests, including those of jepsen/ and bench/
	$(BIN)/python -m tests.run $(TEST_OPTIONS)

docs: $(DOCS) ## build the manual as a searchable site: build/site/index.html
	$(BIN)/mkdocs build
	@echo "Open build/site/index.html in a browser."

proto: $(DEV) ## regenerate dqlite_py/pb after a change in proto/
	$(BIN)/python proto/generate.py

pins: $(RUNTIME) ## pin the installer's dependencies by hash; PINS=--upgrade upgrades them
	$(PIP) uv
	$(BIN)/python deploy/pin_requirements.py $(PINS)

MACHINE ?= $(shell uname -m)

dist: $(RUNTIME) ## build one executable that includes Python; MACHINE=aarch64 or armv7l for Arm
	sh deploy/onefile/build.sh $(BIN)/python $(MACHINE) dist

packages: $(RUNTIME) ## build a .deb and an .rpm that include Python; MACHINE as for dist
	rm -rf build/packages
	sh deploy/onefile/runtime.sh $(BIN)/python $(MACHINE) build/packages/tree
	sh deploy/wheel.sh $(BIN)/python build/packages
	sh deploy/onefile/program.sh $(BIN)/python build/packages/*.whl build/packages/tree
	sh deploy/packages/build.sh $(BIN)/python build/packages/tree dist deb rpm

MACHINES ?= x86_64 aarch64 armv7l

release: $(RUNTIME) ## build the wheel, executables, packages, image, chart, checksums and bills of materials
	sh deploy/release.sh $(BIN)/python dist $(MACHINES)

clean: ## remove .venv, build output and caches
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .import_linter_cache .hypothesis

include tests/suites.mk
