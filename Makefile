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
JEPSEN := $(VENV)/.jepsen-installed
LONG := $(VENV)/.long-installed
BENCH := $(VENV)/.bench-installed
LIBRARIES := $(VENV)/.libraries-installed
DOCS := $(VENV)/.docs-installed
WITH_TRANSCRIPTS := RAFT_TESTDATA="$$(sh .ci/raft-testdata)"

.PHONY: help venv libraries demo docs check test test-all release-check nightly lowest mutants surface coverage lint transcripts sim alchemy django kubernetes k3s conformance outside machines soak jepsen noisy proto pins bench bench-sql profile diff dist packages release clean

help:
	@echo "make demo           start three servers on this machine for a guided tour; installs what it needs"
	@echo "make docs           build the manual as a searchable site: build/site/index.html"
	@echo "make check          run the tests of the packages that changed since main"
	@echo "make test           run the core tests; it needs only Python and make"
	@echo "make test-all       run all quick tests, including those of jepsen/ and bench/"
	@echo "make release-check  run the checks that a release must pass, and print one table; it resumes"
	@echo "make nightly        run every long check in full, from a new seed; SEED=N resumes a run"
	@echo "make lowest         run a sample of the tests with the lowest allowed version of each dependency"
	@echo "make lint           check formatting, types, import contracts and generated code"
	@echo "make transcripts    test the Raft core against etcd-io/raft's transcripts"
	@echo "make sim            simulate aged and new clusters under faults; SIM='--seeds 2000 --minutes 600' runs more"
	@echo "make alchemy        run SQLAlchemy's compliance suite on three members, blocking and with asyncio"
	@echo "make django         run Django's own database tests on three members"
	@echo "make kubernetes     run Kubernetes on this server and on etcd; KUBERNETES=--short is quicker"
	@echo "make k3s            set up, upgrade and recover real k3s nodes by the manual; K3S='-k witness' selects"
	@echo "make conformance    run Kubernetes' conformance tests on three k3s servers; CONFORMANCE=--faults adds faults"
	@echo "make outside        run etcd's robustness check, Kubernetes' storage tests and Patroni; OUTSIDE='-k patroni' selects"
	@echo "make machines       test the packages on emulated Debian machines; MACHINE_TESTS='-k aarch64' selects"
	@echo "make soak           run 1,000 Kubernetes nodes for 70 minutes, on this server and on etcd"
	@echo "make diff           compare this server with the real etcd on random requests"
	@echo "make mutants        check that a test detects each deliberate bug of tests/mutants"
	@echo "make surface        list the calls, fields and error texts that no test exercises"
	@echo "make coverage       measure branch coverage of raft, journal, vfs and replica"
	@echo "make jepsen         test aged clusters of real servers under faults"
	@echo "make noisy          run hostile SQL users beside Kubernetes, on its cluster and on a second one (needs root)"
	@echo "make bench          compare Kubernetes' load, latency and costs with the real etcd"
	@echo "make bench-sql      compare SQL performance with plain sqlite3"
	@echo "make profile        profile the leader's CPU time"
	@echo "make proto          regenerate dqlite_py/pb after a change in proto/"
	@echo "make pins           pin the installer's dependencies by hash; PINS=--upgrade upgrades them"
	@echo "make dist           build one executable that includes Python; MACHINE=aarch64 or armv7l for Arm"
	@echo "make packages       build a .deb and an .rpm that include Python; MACHINE as for dist"
	@echo "make release        build the wheel, executables, packages, image, chart, checksums and bills of materials"
	@echo "make venv           create .venv with all development tools"
	@echo "make libraries      also install the third-party libraries that tests/interop/libraries runs"
	@echo "make clean          remove .venv, build output and caches"
	@echo "tests/README.md lists the requirements and durations of the checks."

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

SECONDS_A_CELL ?= 60

$(JEPSEN): $(RUNTIME)
	$(PIP) -e '.[speed,jepsen]'
	@touch $@

$(BENCH): $(DEV)
	$(PIP) -e '.[speed,dev,bench]'
	@touch $@

$(LIBRARIES): $(DEV)
	$(PIP) --no-compile -e '.[speed,dev,libraries,docs]'
	@touch $@

$(LONG): $(LIBRARIES)
	$(PIP) --no-compile -e '.[speed,dev,libraries,docs,long,jepsen,bench]'
	@touch $@

$(DOCS): $(RUNTIME)
	$(PIP) -e '.[speed,docs]'
	@touch $@

venv: $(DEV)

libraries: $(LIBRARIES)

demo: $(RUNTIME)
	$(BIN)/dqlite-py demo

docs: $(DOCS)
	$(BIN)/mkdocs build
	@echo "Open build/site/index.html in a browser."

check: $(LIBRARIES)
	$(BIN)/python -m tests.run --changed $(TEST_OPTIONS)

test: $(DEV)
	$(BIN)/python -m tests.run --level core $(TEST_OPTIONS)

test-all: $(LIBRARIES)
	$(BIN)/python -m tests.run $(TEST_OPTIONS)

release-check: $(LONG)
	set -f; $(WITH_TRANSCRIPTS) $(BIN)/python -m tests.run.release $(CHECKS)

nightly: $(LONG)
	set -f; $(WITH_TRANSCRIPTS) $(BIN)/python -m tests.run.nightly $(if $(SEED),--seed=$(SEED)) $(CHECKS)

LOWEST := build/lowest
LOWEST_EXTRAS := speed,s3,encryption,regexp,sqlalchemy,django,postgresql,mysql
# Together, these tests use every dependency.
LOWEST_TESTS ?= tests/server/api/test_json_messages.py tests/server/api/test_reflection.py \
	tests/etcd/auth/test_jwt_tokens.py tests/etcd/auth/test_auth_changes.py \
	tests/backup/test_snapshot_file.py tests/backup/test_restore.py tests/backup/test_schedule.py \
	$(wildcard tests/backup/test_encrypt*.py) tests/backup/test_s3.py \
	tests/sql/service/changes/test_change_log.py tests/cli/test_commands_on_servers.py \
	tests/lib/config/test_config_file.py tests/cli/test_help.py tests/cli/test_manual.py tests/cli/test_shell.py \
	tests/client/test_sqlalchemy.py tests/cluster/test_cluster_certificates.py \
	tests/django/test_transactions.py tests/cluster/test_enrollment.py \
	tests/lib/http/test_h1_defence.py tests/server/test_start_and_stop.py tests/lib/metrics/test_metrics_text.py \
	tests/server/api/sql_http/test_sql_over_http.py tests/sql/service/test_sql_service.py \
	tests/lib/system/test_tls_self_signed.py tests/admin/transfer/test_kine_on_servers.py tests/vfs

# The test tools are installed second, in the newest versions that need no upgrade of a dependency.
lowest: $(RUNTIME)
	$(PIP) uv
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(LOWEST)
	$(BIN)/uv pip install --quiet --python $(LOWEST) --resolution lowest-direct \
		--only-binary :all: --no-binary dqlite_py -e '.[$(LOWEST_EXTRAS)]'
	$(BIN)/uv pip freeze --quiet --python $(LOWEST) --exclude-editable >$(LOWEST)/versions.txt
	$(BIN)/uv pip install --quiet --python $(LOWEST) --constraint $(LOWEST)/versions.txt \
		alembic grpclib hpack hypothesis pip pytest pytest-timeout
	$(LOWEST)/bin/python -m pytest $(LOWEST_TESTS)

pins: $(RUNTIME)
	$(PIP) uv
	$(BIN)/python deploy/pin_requirements.py $(PINS)

mutants: $(DEV)
	$(BIN)/python -m tests.mutants

surface: $(DEV)
	$(BIN)/python -m tests.interop.surface

COVERAGE_RUN := $(BIN)/python -m coverage run
# Server processes are not measured. The transcripts are left out because they may be absent.
COVERAGE_TESTS := -m 'not process' --ignore=tests/raft/test_raft_transcripts.py \
	$(addprefix tests/,raft journal vfs sqlite user_sql replica backup cluster peers simulation sql)

coverage: $(DEV)
	rm -rf build/coverage
	$(COVERAGE_RUN) -m pytest -q $(COVERAGE_TESTS)
	$(COVERAGE_RUN) -m tests.simulation --seeds 20 --virtual-seconds 8 --operations 200
	$(BIN)/python -m coverage combine --quiet
	$(BIN)/python -m coverage report

lint: $(DEV)
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python proto/generate.py --check

transcripts: $(DEV)
	$(WITH_TRANSCRIPTS) $(BIN)/python -m pytest --allowed-skips=/dev/null tests/raft/test_raft_transcripts.py

FIRST_SEED ?= 1

sim: $(DEV)
	$(BIN)/python -m tests.simulation --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --young --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --mixed --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --interleaved --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --races --first=$(FIRST_SEED) --seeds=500 $(SIM)
	$(BIN)/python -m tests.simulation.restored_disks $(FIRST_SEED) 50
	$(BIN)/python -m tests.simulation.sick_machines --first=$(FIRST_SEED) --seeds=50
	$(BIN)/python -m tests.scenarios.operators --first=$(FIRST_SEED)

alchemy: $(DEV)
	$(BIN)/python -m tests.interop.alchemy --members 3 -rs
	$(BIN)/python -m tests.interop.alchemy --members 3 -rs --asyncio

django: $(DEV)
	$(BIN)/python -m tests.django

# The first run builds kube-apiserver and the other components.
kubernetes: $(DEV)
	$(BIN)/python -m tests.interop.kubernetes $(KUBERNETES)

# The first run builds k3s. A missing requirement is a failure.
k3s: $(DEV)
	$(BIN)/python -m pytest --long --allowed-skips=/dev/null -s -o faulthandler_timeout=0 tests/admin/installer/test_real_k3s*.py $(K3S)

conformance: $(DEV)
	$(BIN)/python -m tests.interop.kubernetes.conformance $(CONFORMANCE)

# The first run builds etcd and the suites. A missing requirement is a failure.
outside: $(DEV)
	$(BIN)/python -m pytest --long --allowed-skips=/dev/null -s -o faulthandler_timeout=0 tests/interop/outside/test_*.py $(OUTSIDE)

machines: $(DEV)
	$(BIN)/python -m pytest --long --allowed-skips=/dev/null -s -o faulthandler_timeout=0 tests/scenarios/machines/test_*.py $(MACHINE_TESTS)

soak: $(DEV)
	$(BIN)/python -m tests.interop.kubernetes.soak $(SOAK)

diff: $(DEV)
	$(BIN)/python -m tests.interop.differential $(DIFF)

jepsen: $(JEPSEN)
	$(BIN)/python -m jepsen matrix --core --aged --seconds $(SECONDS_A_CELL) --report $(MATRIX)

noisy: $(JEPSEN)
	$(BIN)/python -m jepsen noisy $(NOISY)
	$(BIN)/python -m jepsen noisy --second-cluster $(NOISY)

proto: $(DEV)
	$(BIN)/python proto/generate.py

bench: $(BENCH)
	$(BIN)/python -m bench run $(BENCH_OPTIONS)

bench-sql: $(DEV)
	$(BIN)/python -m bench sql

profile: $(BENCH)
	$(BIN)/python -m bench profile

MACHINE ?= $(shell uname -m)

dist: $(RUNTIME)
	sh deploy/onefile/build.sh $(BIN)/python $(MACHINE) dist

packages: $(RUNTIME)
	rm -rf build/packages
	sh deploy/onefile/runtime.sh $(BIN)/python $(MACHINE) build/packages/tree
	sh deploy/wheel.sh $(BIN)/python build/packages
	sh deploy/onefile/program.sh $(BIN)/python build/packages/*.whl build/packages/tree
	sh deploy/packages/build.sh $(BIN)/python build/packages/tree dist deb rpm

MACHINES ?= x86_64 aarch64 armv7l

release: $(RUNTIME)
	sh deploy/release.sh $(BIN)/python dist $(MACHINES)

clean:
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .import_linter_cache .hypothesis
