# What a developer types. `make test` installs what it needs (Debian packages, Python and npm packages) and runs
# everything that must pass.

PYTHON ?= python3
BINARY := target/release/quorate

SEEDS ?= 1000
FIRST ?= 0
# Of the LLVM version that `rustc -vV` names; Debian: apt install llvm-22.
LLVM ?= /usr/lib/llvm-$(shell rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')/bin

# Of each target of the fuzzer.
SECONDS ?= 10
COVERAGE ?= target/coverage

# Those that are looked at: all new ones. Tests need no types.
PYTHON_SOURCES := \
	bench/backup.py bench/compare.py bench/cores.py bench/drawing.py bench/floor.py bench/importing.py bench/jobs.py bench/load.py \
	bench/moving.py bench/node_instructions.py bench/restart.py bench/servers.py bench/sharded.py bench/shards.py bench/stampede.py \
	bench/tails.py bench/tls.py clients/python/quorate.py examples/*.py tests/clients/python/dramatiq_app.py \
	tests/clients/python/locks_and_limits.py tests/clients/python/redis_sentinel.py tests/compat/newer_commands.py tests/compat/newer_run.py \
	tests/compat/test_newer.py tests/compat/test_newer_random.py tests/golden/edge_cases.py tests/golden/make.py tests/golden/make_patterns.py \
	tests/golden/patterns.py tests/links.py tests/log_arguments.py tests/matrix/*.py tests/store.py tests/test_admission.py tests/test_backup.py \
	tests/test_backup_store.py tests/test_balancers.py tests/test_configuration.py tests/test_cores.py tests/test_dashboard.py \
	tests/test_day_two.py tests/test_distance.py tests/test_examples.py tests/test_folders.py tests/test_generic_paths.py tests/test_health.py \
	tests/test_helm.py tests/test_http.py tests/test_maintenance.py tests/test_members.py tests/test_moving.py tests/test_once.py \
	tests/test_origins.py tests/test_other_versions.py tests/test_packages.py tests/test_parameters.py tests/test_pipeline_order.py \
	tests/test_placement.py tests/test_proxy.py tests/test_queues.py tests/test_released_folders.py tests/test_released_patterns.py \
	tests/test_sentinel.py tests/test_shards.py tests/test_spread.py tests/test_tls.py tests/test_traces.py tests/test_transfer.py \
	tests/test_wrappers.py tests/transfer.py tests/upgrade/test_rolling_upgrade.py tests/upgrade/test_types_before_the_upgrade.py \
	tests/upgrade/workers.py tests/variety.py

# The newest released version, and its program, which is built if it is not given.
RELEASED := e05e00e
QUORATE_RELEASED ?= $(abspath target/released/$(RELEASED)/target/release/quorate)

.PHONY: demo test build lint docs unit e2e sharded small transfer upgrade golden bench tools sim soak storms fuzzers fuzz coverage

demo: build ## the tour: a cluster, a killed leader, nothing lost
	$(BINARY) demo

build:
	cargo build --release --locked -p quorate

test: ## everything
	@MAKE=$(MAKE) ./tests/phases tools +fuzzers unit +lint storms build e2e -- fuzz

lint: tools ## format, clippy, Python, documentation and its links
	./tests/links.py
	./tests/log_arguments.py
	.venv/bin/ruff check --quiet $(PYTHON_SOURCES)
	.venv/bin/mypy --strict --allow-untyped-calls --follow-imports=silent tests/links.py tests/log_arguments.py clients/python/quorate.py tests/clients/python/dramatiq_app.py tests/clients/python/locks_and_limits.py bench/backup.py bench/compare.py bench/cores.py bench/drawing.py bench/floor.py bench/importing.py bench/jobs.py bench/restart.py bench/servers.py bench/load.py bench/moving.py bench/node_instructions.py bench/sharded.py bench/shards.py bench/stampede.py bench/tails.py bench/tls.py examples/*.py
	tests/dashboard/node_modules/.bin/eslint -c tests/dashboard/eslint.config.mjs crates/server/src/dashboard tests/dashboard/*.mjs clients/javascript examples bench/jobs.mjs
	.venv/bin/mypy --strict --allow-untyped-calls --follow-imports=silent tests/links.py clients/python/quorate.py tests/clients/python/dramatiq_app.py tests/clients/python/locks_and_limits.py bench/backup.py bench/compare.py bench/cores.py bench/drawing.py bench/floor.py bench/importing.py bench/jobs.py bench/restart.py bench/servers.py bench/load.py bench/moving.py bench/node_instructions.py bench/sharded.py bench/shards.py bench/stampede.py bench/tails.py bench/tls.py examples/*.py
	tests/dashboard/node_modules/.bin/eslint -c tests/dashboard/eslint.config.mjs crates/server/src/dashboard tests/dashboard/*.mjs clients/javascript tests/clients/node/wrapper.mjs examples bench/jobs.mjs
	tests/dashboard/node_modules/.bin/tsc -p tests/dashboard
	cargo fmt --all --check && cargo fmt --check --manifest-path fuzz/Cargo.toml
	cargo fmt --check --manifest-path tests/clients/rust/Cargo.toml
	cargo clippy --workspace --all-targets --locked -- -D warnings
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc --workspace --no-deps --document-private-items --locked
	@if command -v cargo-deny >/dev/null; then cargo deny check; else echo "cargo-deny is not installed: skipped"; fi

# Bugs can be planted in what is built here. The simulator's tests are mostly computing: optimised, as the storms are built,
# they take a fifth of the time.
unit: tools ## every test in Rust, the simulator's seeds among them
	QUORATE_TEST_PLANTS=required cargo nextest run --workspace --exclude quorate-sim --features quorate-planted/on --locked
	cargo nextest run -p quorate-sim --cargo-profile sim --locked

sim: ## SEEDS=N storms of the simulator on all cores, from FIRST on
	cargo run --profile sim --locked -p quorate-sim --example storms -- $(SEEDS) $(FIRST)

soak: ## the same by a program that takes longer to build, for thousands (llvm of rustc's version)
	LLVM=$(LLVM) ./tests/soak $(SEEDS) $(FIRST)

storms: tools ## a hundred of them, in a few minutes; and whether a command needs more instructions than it did
	$(MAKE) sim SEEDS=100 FIRST=0
	./bench/instructions --check

fuzzers:
	./fuzz/run build

fuzz: tools ## SECONDS=N of each target of the fuzzer, guided by coverage; see fuzz/run
	./fuzz/run $(SECONDS)

# Only the profiles of this run count, and only the programs that it built.
coverage: ## lines of log, replica and cluster that the tests in Rust and 60 storms reach: over 85 % of each
	@test -x $(LLVM)/llvm-profdata || { echo "no $(LLVM)/llvm-profdata: install the llvm of rustc's version"; exit 1; }
	rm -rf $(COVERAGE)/profiles && mkdir -p $(COVERAGE)/profiles
	RUSTFLAGS="-C instrument-coverage" CARGO_TARGET_DIR=$(COVERAGE) \
		LLVM_PROFILE_FILE=$(abspath $(COVERAGE))/profiles/%p-%8m.profraw ./tests/coverage-run
	$(LLVM)/llvm-profdata merge -sparse $(COVERAGE)/profiles/*.profraw -o $(COVERAGE)/all.profdata
	$(LLVM)/llvm-cov export -format=lcov -instr-profile $(COVERAGE)/all.profdata \
		$$(sed 's/^/-object /' $(COVERAGE)/programs) | ./tests/coverage.py $(MISSED) 85 log replica cluster

# Most of them wait most of the time: three at once.
e2e: build tools ## real processes, real clients
	. .venv/bin/activate && pytest -q -n 3 --dist loadgroup --no-loadscope-reorder --durations=25 tests

sharded: ## the same with four shards in every cluster
	QUORATE_SHARDS=4 $(MAKE) e2e

small: build tools ## as root: what clients may do, to nodes with 1 GB of memory each
	QUORATE_BINARY=$(abspath tests/limited) .venv/bin/pytest -q -n 2 tests/test_hostile_clients.py tests/test_client_memory.py \
		tests/test_queue_memory.py tests/test_scripts.py

transfer: build tools ## a live move from Redis and Valkey under 5,000 writes a second, and their replicas under the same
	QUORATE_BINARY=$(abspath $(BINARY)) QUORATE_LONG=1 .venv/bin/pytest -q -rP tests/test_transfer.py -k "live_move or replicas_of"

upgrade: build tools $(QUORATE_RELEASED) ## the released program and this one in one cluster, and in turn on one folder
	QUORATE_RELEASED=$(QUORATE_RELEASED) .venv/bin/pytest -q tests/upgrade

golden: tools $(QUORATE_RELEASED) ## the folders of the released version that tests open: once for each version
	QUORATE_RELEASED=$(QUORATE_RELEASED) .venv/bin/python tests/golden/make.py $(RELEASED)
	QUORATE_RELEASED=$(QUORATE_RELEASED) .venv/bin/python tests/golden/make_patterns.py $(RELEASED)

$(abspath target)/released/%/target/release/quorate:
	test -d target/released/$* || { git worktree prune && git worktree add --detach target/released/$* $*; }
	cd target/released/$* && cargo build --release --locked -p quorate

bench: build ## beside Redis with two asynchronous replicas
	$(PYTHON) bench/compare.py

tools:
	./tests/install-tools
