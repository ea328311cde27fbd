# The Makefile includes this file, and defines the variables that are not set here.
## Long suites (tests/README.md lists their requirements and durations):

JEPSEN := $(VENV)/.jepsen-installed
LONG := $(VENV)/.long-installed
BENCH := $(VENV)/.bench-installed
WITH_TRANSCRIPTS := RAFT_TESTDATA="$$(sh .ci/raft-testdata)"

.PHONY: release-check nightly lowest mutants surface coverage transcripts sim alchemy django kubernetes k3s conformance outside machines soak diff jepsen noisy bench bench-sql profile

$(JEPSEN): $(RUNTIME)
	$(PIP) -e '.[speed,jepsen]'
	@touch $@

$(BENCH): $(DEV)
	$(PIP) -e '.[speed,dev,bench]'
	@touch $@

$(LONG): $(LIBRARIES)
	$(PIP) --no-compile -e '.[speed,dev,libraries,docs,long,jepsen,bench]'
	@touch $@

release-check: $(LONG) ## run the checks that a release must pass, and print one table; it resumes
	set -f; $(WITH_TRANSCRIPTS) $(BIN)/python -m tests.run.release $(CHECKS)

nightly: $(LONG) ## run every long check in full, from a new seed; SEED=N resumes a run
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
lowest: $(RUNTIME) ## run a sample of the tests with the lowest allowed version of each dependency
	$(PIP) uv
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(LOWEST)
	$(BIN)/uv pip install --quiet --python $(LOWEST) --resolution lowest-direct \
		--only-binary :all: --no-binary dqlite_py -e '.[$(LOWEST_EXTRAS)]'
	$(BIN)/uv pip freeze --quiet --python $(LOWEST) --exclude-editable >$(LOWEST)/versions.txt
	$(BIN)/uv pip install --quiet --python $(LOWEST) --constraint $(LOWEST)/versions.txt \
		alembic grpclib hpack hypothesis pip pytest pytest-timeout
	$(LOWEST)/bin/python -m pytest $(LOWEST_TESTS)

mutants: $(DEV) ## check that a test detects each deliberate bug of tests/mutants
	$(BIN)/python -m tests.mutants

surface: $(DEV) ## list the calls, fields and error texts that no test exercises
	$(BIN)/python -m tests.interop.surface

COVERAGE_RUN := $(BIN)/python -m coverage run
# Server processes are not measured. The transcripts are left out because they may be absent.
COVERAGE_TESTS := -m 'not process' --ignore=tests/raft/test_raft_transcripts.py \
	$(addprefix tests/,raft vfs replica backup cluster simulation sql/engine sql/service)

coverage: $(DEV) ## measure branch coverage of raft, journal, vfs and replica
	rm -rf build/coverage
	$(COVERAGE_RUN) -m pytest -q $(COVERAGE_TESTS)
	$(COVERAGE_RUN) -m tests.simulation --seeds 20 --virtual-seconds 8 --operations 200
	$(BIN)/python -m coverage combine --quiet
	$(BIN)/python -m coverage report

transcripts: $(DEV) ## test the Raft core against etcd-io/raft's transcripts
	$(WITH_TRANSCRIPTS) $(BIN)/python -m pytest --allowed-skips=/dev/null tests/raft/test_raft_transcripts.py

FIRST_SEED ?= 1

sim: $(DEV) ## simulate aged and new clusters under faults; SIM='--seeds 2000 --minutes 600' runs more
	$(BIN)/python -m tests.simulation --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --young --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --mixed --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --interleaved --first=$(FIRST_SEED) $(SIM)
	$(BIN)/python -m tests.simulation --races --first=$(FIRST_SEED) --seeds=500 $(SIM)
	$(BIN)/python -m tests.simulation.restored_disks $(FIRST_SEED) 50
	$(BIN)/python -m tests.simulation.sick_machines --first=$(FIRST_SEED) --seeds=50
	$(BIN)/python -m tests.scenarios.operators --first=$(FIRST_SEED)

alchemy: $(DEV) ## run SQLAlchemy's compliance suite on three members, blocking and with asyncio
	$(BIN)/python -m tests.interop.alchemy --members 3 -rs
	$(BIN)/python -m tests.interop.alchemy --members 3 -rs --asyncio

django: $(DEV) ## run Django's own database tests on three members
	$(BIN)/python -m tests.django

# The first run builds kube-apiserver and the other components.
kubernetes: $(DEV) ## run Kubernetes on this server and on etcd; KUBERNETES=--short is quicker
	$(BIN)/python -m tests.interop.kubernetes $(KUBERNETES)

# The first run builds k3s. A missing requirement is a failure.
k3s: $(DEV) ## set up, upgrade and recover real k3s nodes by the manual; K3S='-k witness' selects
	$(BIN)/python -m pytest --long --allowed-skips=/dev/null -s -o faulthandler_timeout=0 tests/admin/installer/test_real_k3s*.py $(K3S)

conformance: $(DEV) ## run Kubernetes' conformance tests on three k3s servers; CONFORMANCE=--faults adds faults
	$(BIN)/python -m tests.interop.kubernetes.conformance $(CONFORMANCE)

# The first run builds etcd and the suites. A missing requirement is a failure.
outside: $(DEV) ## run etcd's robustness check, Kubernetes' storage tests and Patroni; OUTSIDE='-k patroni' selects
	$(BIN)/python -m pytest --long --allowed-skips=/dev/null -s -o faulthandler_timeout=0 tests/interop/outside/test_*.py $(OUTSIDE)

machines: $(DEV) ## test the packages on emulated Debian machines; MACHINE_TESTS='-k aarch64' selects
	$(BIN)/python -m pytest --long --allowed-skips=/dev/null -s -o faulthandler_timeout=0 tests/scenarios/machines/test_*.py $(MACHINE_TESTS)

soak: $(DEV) ## run 1,000 Kubernetes nodes for 70 minutes, on this server and on etcd
	$(BIN)/python -m tests.interop.kubernetes.soak $(SOAK)

diff: $(DEV) ## compare this server with the real etcd on random requests
	$(BIN)/python -m tests.interop.differential $(DIFF)

SECONDS_A_CELL ?= 60

jepsen: $(JEPSEN) ## test aged clusters of real servers under faults
	$(BIN)/python -m jepsen matrix --core --aged --seconds $(SECONDS_A_CELL) --report $(MATRIX)

noisy: $(JEPSEN) ## run hostile SQL users beside Kubernetes, on its cluster and on a second one (needs root)
	$(BIN)/python -m jepsen noisy $(NOISY)
	$(BIN)/python -m jepsen noisy --second-cluster $(NOISY)

bench: $(BENCH) ## compare Kubernetes' load, latency and costs with the real etcd
	$(BIN)/python -m bench run $(BENCH_OPTIONS)

bench-sql: $(DEV) ## compare SQL performance with plain sqlite3
	$(BIN)/python -m bench sql

profile: $(BENCH) ## profile the leader's CPU time
	$(BIN)/python -m bench profile
