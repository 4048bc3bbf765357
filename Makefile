# `make cluster` starts three nodes. The test targets are `make check` while editing, `make test` before a commit and in CI,
# `make test-extended` before a feature is merged and nightly, and `make test-all` before a release.
# They install their tools into the checkout: see tools/install-tools.

PYTHON ?= python3
BINARY := target/release/quorate
export PATH := $(CURDIR)/.tools/bin:$(PATH)
# Container images often set this. Each Python process of the tests would then compile its modules again.
unexport PYTHONDONTWRITEBYTECODE

# Cargo resolves dependency features from the packages that a command names, and compiles each feature set separately. To share one
# build, every test command names all packages and at least one test or example.
ALL := --workspace --locked
export RUSTC_WRAPPER ?= $(CURDIR)/tools/rustc-wrapper
# Test selection: TESTS takes files or directories for e2e, and FILTER a substring of a test name for unit and check. Only the command
# line can set them, so that an environment variable of the same name cannot skip tests.
TESTS := tests
FILTER :=
MARKS := not extended
# Process tests mostly wait, so there can be more workers than cores.
WORKERS ?= 4
PYTEST = . .venv/bin/activate && QUORATE_BINARY=$${QUORATE_BINARY:-$(abspath target/debug/quorate)} \
	pytest -q -n $(WORKERS) --dist loadgroup --no-loadscope-reorder
NEXTEST := QUORATE_TEST_INJECTION=required cargo nextest run $(ALL) --tests --config 'target."cfg(unix)".runner = ["$(CURDIR)/tools/timed-test"]'
PHASES = ./tools/prerequisites test && MAKE=$(MAKE) ./tools/phases

# Options of `quorate dev` for `make cluster`, such as ARGS="--port 8001".
ARGS :=
# USearch compiles its C++ code with -O3 and -g1 in every profile. CXXFLAGS follows those options, and so overrides them.
BUILD_DEMO = CXXFLAGS="-O0 -g0 $${CXXFLAGS:-}" cargo build --profile demo --locked -p quorate

# `make dist` writes to DIST. PARTS selects some of archive, deb, chart, wheel and npm.
DIST := target/dist
PARTS :=

SEEDS ?= 1000
FIRST ?= 0
# The directory of the LLVM tools.
LLVM ?= $(shell ./deploy/find-llvm)

# Run time of each fuzz target.
SECONDS ?= 10
COVERAGE ?= target/coverage

# ruff and mypy find *.py themselves, but not the scripts that only their first line identifies as Python.
PYTHON_SCRIPTS = $(shell git grep --untracked -nI '^.!/.*python' -- ':!*.py' | sed -n 's/^\([^:]*\):1:.*/\1/p')
# mypy checks tests/ separately, with pytest's import path.
TESTS_IMPORT_PATH = clients/python$(shell sed -n '/^pythonpath =/ { s///; s| |:tests/|gp }' tests/pytest.ini)

# The released commits, newest last. A release's binary is built unless QUORATE_RELEASED names one.
RELEASES := 9da9938 e05e00e b60eeed a73f3298
RELEASED := $(lastword $(RELEASES))
QUORATE_RELEASED ?= $(abspath target/released/$(RELEASED)/target/release/quorate)

.PHONY: demo cluster build optimized dist tuning check test test-extended test-all programs test-programs lint style workflows clippy doc docs deny advisories \
	quick unit unit-extended e2e e2e-extended spread-applications sharded sharded-shared sharded-separate release-e2e failover small transfer upgrade upgrades golden bench \
	tools extended-tools bytecode \
	simulator sim operator soak storms few-seeds operator-groups operator-seeds operator-bugs instructions ageing fuzzers fuzz coverage

demo: ## start a cluster, kill its leader under load, and check that no write was lost
	@./tools/prerequisites build
	$(BUILD_DEMO)
	target/demo/quorate demo

cluster: ## three unoptimized nodes on ports 7001 to 7003, with their data in quorate-dev; Ctrl-C stops them
	@./tools/prerequisites cluster
	$(BUILD_DEMO)
	target/demo/quorate dev $(ARGS)

build: ## target/release/quorate: the binary that `cargo install` builds
	@./tools/prerequisites build
	cargo build --release --locked -p quorate

optimized: ## target/optimized/quorate: the fastest binary, with line tables, for packages and the image
	@./tools/prerequisites optimized
	LLVM="$(LLVM)" ./deploy/optimize

ifeq ($(origin BINARY),file)
dist: optimized
dist: BINARY := target/optimized/quorate
endif
dist: ## the release artifacts and their checksums; BINARY=FILE packages that binary and compiles nothing
	./deploy/dist "$(BINARY)" "$(DIST)" $(PARTS)

tuning: ## target/tuning/release/quorate: the release build with line tables, compiled incrementally, for profiling
	CARGO_INCREMENTAL=1 CARGO_PROFILE_RELEASE_CODEGEN_UNITS=256 CARGO_PROFILE_RELEASE_DEBUG=line-tables-only \
		cargo build --release --locked -p quorate --target-dir target/tuning

check: ## formatting, linters and the command tests
	@$(PHASES) tools +style clippy quick

test: ## a check of every promise, feature and released format, within the budget of docs/internals/build.md; CI runs this
	@$(PHASES) --budget tools/budgets/test.json +programs tools style deny bytecode wait test-programs +clippy e2e wait unit

test-extended: ## the tests marked `extended`: full sizes, most libraries, more seeds, and the runs with injected bugs
	@$(PHASES) --budget tools/budgets/test-extended.json +programs tools wait test-programs simulator +few-seeds +unit-extended e2e-extended

test-all: ## also rustdoc, the fuzzer, instruction counts, long simulations, four shards, the packaged binary, failover times, and upgrades
	@export SEEDS=500; $(PHASES) test test-extended doc instructions sim operator-seeds fuzz sharded spread-applications release-e2e failover upgrades

programs: ## what the process tests run, with assertions and injectable bugs
	cargo build $(ALL) --bins --example serve

test-programs:
	cargo build $(ALL) --tests

simulator:
	cargo build $(ALL) --example simulate

lint: style clippy doc deny ## formatting, linters, type checkers, rustdoc, links and licenses

deny: tools ## the licenses and sources of the dependencies
	@if command -v cargo-deny >/dev/null; then cargo deny --locked --log-level error check licenses bans sources; \
	elif [ "$(REQUIRE_TOOLS)" = 1 ]; then echo "cargo-deny is not installed, and REQUIRE_TOOLS=1 requires it" >&2; exit 1; \
	else echo "cargo-deny is not installed: skipped"; fi

# Not part of `make test`, because its result changes without a commit.
advisories: tools ## vulnerable and yanked dependencies; downloads the RustSec database
	cargo deny --locked check advisories

workflows: tools ## the GitHub workflows
	@if command -v actionlint >/dev/null; then actionlint .github/workflows/*.yml; \
	elif [ "$(REQUIRE_TOOLS)" = 1 ]; then echo "actionlint is not installed, and REQUIRE_TOOLS=1 requires it" >&2; exit 1; \
	else echo "actionlint is not installed: skipped"; fi

style: tools workflows
	./deploy/version --check
	./tools/links.py
	./tools/layers.py
	./tools/command_names.py
	./tools/injected_bugs.py --check
	./tools/log_arguments.py
	./tools/line_width.py
	.venv/bin/ruff check --quiet . $(PYTHON_SCRIPTS)
	.venv/bin/mypy --exclude '^tests/' . $(filter-out tests/%,$(PYTHON_SCRIPTS))
	MYPYPATH=$(TESTS_IMPORT_PATH) .venv/bin/mypy tests $(filter tests/%,$(PYTHON_SCRIPTS))
	tests/dashboard/node_modules/.bin/eslint -c tests/dashboard/eslint.config.mjs .
	clients/javascript/generate-types --check
	tests/dashboard/node_modules/.bin/tsc -p tests/patterns/programs
	tests/dashboard/node_modules/.bin/tsc -p tests/dashboard
	cargo fmt --all --check && cargo fmt --check --manifest-path fuzz/Cargo.toml
	cargo fmt --check --manifest-path tests/clients/rust/Cargo.toml

clippy:
	cargo clippy $(ALL) --all-targets -- -D warnings

doc:
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc $(ALL) --no-deps --document-private-items

docs: tools ## regenerate the reference pages of commands, parameters and metrics, and the Helm chart's list of parameters
	UPDATE_DOCS=1 $(NEXTEST) -E 'binary(compatibility_doc) or binary(configuration_doc) or test(the_document_lists_all)'
	./tests/deploy/chart_parameters.py

quick: tools
	cargo nextest run $(ALL) --profile quick --test commands --test compatibility_doc $(FILTER)

unit: tools ## the Rust tests, including the simulator's
	$(NEXTEST) $(FILTER)

unit-extended: tools ## the Rust tests marked `#[ignore = "extended"]`
	$(NEXTEST) --run-ignored only $(FILTER)

sim: simulator ## SEEDS=N simulation runs on all cores, starting at seed FIRST
	target/debug/examples/simulate $(SEEDS) $(FIRST)

operator: ## like sim, with an operator who runs random sequences of runbook procedures
	QUORATE_SIM_OPERATOR=1 $(MAKE) sim

operator-groups: ## the same in a group of active-active regions
	QUORATE_SIM_OPERATOR=groups $(MAKE) sim

operator-seeds:
	$(MAKE) operator SEEDS=300 FIRST=0
	$(MAKE) operator-groups SEEDS=200 FIRST=0

operator-bugs: tools ## the simulated operator finds injected bugs without a scenario
	$(NEXTEST) --run-ignored all --success-output final the_operator_finds

soak: ## like sim, with a faster binary that takes longer to build; for thousands of seeds (needs LLVM)
	LLVM=$(LLVM) ./tools/soak $(SEEDS) $(FIRST)

# The simulator's own tests cover the first 12 seeds.
few-seeds: simulator
	target/debug/examples/simulate 20 12

storms: instructions ## 100 simulation runs and the instruction counts
	$(MAKE) sim SEEDS=100 FIRST=0

instructions: ## fail if a command needs more CPU instructions than bench/instructions.txt records, or than it is charged for
	./tools/install-tools valgrind
	./bench/instructions --check
	./bench/charges

ageing: tools build ## 20 minutes of three nodes; fails if disk, memory, restart time or the restore window drift
	./bench/ageing --plot docs/figures/ageing.svg

fuzzers:
	./fuzz/run build

fuzz: tools ## coverage-guided fuzzing, SECONDS=N per target; see fuzz/run
	./fuzz/run $(SECONDS)

# Only the profiles and binaries of this run count.
coverage: ## line coverage of log, replica and cluster by the Rust tests and 60 simulation runs; each must exceed 85 %
	@test -x $(LLVM)/llvm-profdata || { echo "no $(LLVM)/llvm-profdata: install the llvm of rustc's version"; exit 1; }
	rm -rf $(COVERAGE)/profiles && mkdir -p $(COVERAGE)/profiles
	RUSTFLAGS="-C instrument-coverage" CARGO_TARGET_DIR=$(COVERAGE) \
		LLVM_PROFILE_FILE=$(abspath $(COVERAGE))/profiles/%p-%8m.profraw ./tools/coverage-run
	$(LLVM)/llvm-profdata merge -sparse $(COVERAGE)/profiles/*.profraw -o $(COVERAGE)/all.profdata
	$(LLVM)/llvm-cov export -format=lcov -instr-profile $(COVERAGE)/all.profdata \
		$$(sed 's/^/-object /' $(COVERAGE)/programs) | ./tools/coverage.py $(MISSED) 85 log replica cluster

e2e: $(if $(findstring not extended,$(MARKS)),tools,extended-tools) programs ## process tests with real clients; select some with TESTS=tests/security
	$(PYTEST) -m "$(MARKS)" $(TESTS)

e2e-extended: extended-tools programs ## the process tests marked `extended`
	$(PYTEST) -m extended $(TESTS)

spread-applications: extended-tools programs ## the real applications on six nodes in two groups, beside much other data
	QUORATE_ROUTES=spread $(MAKE) e2e-extended TESTS=tests/applications WORKERS=1

sharded: ## e2e with four shards in every cluster, in both layouts
	@$(PHASES) sharded-shared sharded-separate

sharded-shared: ## the shards share one log, which is the default
	QUORATE_SHARDS=4 QUORATE_SHARD_LOGS=shared $(MAKE) e2e MARKS=

sharded-separate: ## each shard has its own log
	QUORATE_SHARDS=4 QUORATE_SHARD_LOGS=separate $(MAKE) e2e MARKS=

release-e2e: optimized ## e2e with the binary of the packages, including the tests marked `extended`
	QUORATE_BINARY=$(abspath target/optimized/quorate) $(MAKE) e2e MARKS=

failover: tools build ## writes pause for less than 1 s after each of 20 kills, stops and partitions of the leader; needs an idle machine
	QUORATE_BINARY=$(abspath $(BINARY)) .venv/bin/pytest -q --long tests/raft/test_failover.py tests/raft/test_partition.py::test_cut_of_the_leader

small: tools build ## memory-exhaustion tests against nodes limited to 1 GB each (needs root)
	QUORATE_BINARY=$(abspath tools/limited) .venv/bin/pytest -q -n 2 tests/memory/test_hostile_clients.py tests/memory/test_client_memory.py \
		tests/memory/test_queue_memory.py tests/commands/test_scripts.py

transfer: tools build ## live import from Redis and Valkey, and replication to them, at 5,000 writes per second
	QUORATE_BINARY=$(abspath $(BINARY)) QUORATE_LONG=1 .venv/bin/pytest -q -rP tests/migration/test_transfer.py -k "live_move or replicas_of"

upgrade: tools programs $(QUORATE_RELEASED) ## the last release and this build in one cluster, and alternately on one data directory
	QUORATE_BINARY=$(abspath target/debug/quorate) QUORATE_RELEASED=$(QUORATE_RELEASED) .venv/bin/pytest -q tests/upgrade \
		tests/deploy/test_kubernetes.py::test_a_release_of_the_released_chart_and_binary_is_upgraded

upgrades: ## `make upgrade` for every release
	for release in $(RELEASES); do $(MAKE) upgrade RELEASED=$$release || exit; done

golden: tools $(QUORATE_RELEASED) ## generate the data directories that the upgrade tests open; run once per release
	for script in make make_patterns make_regions make_modules make_interface; do \
		QUORATE_RELEASED=$(QUORATE_RELEASED) .venv/bin/python tests/golden/$$script.py $(RELEASED) || exit; done

$(abspath target)/released/%/target/release/quorate:
	test -d target/released/$* || { git worktree prune && git worktree add --detach target/released/$* $*; }
	cd target/released/$* && cargo build --release --locked -p quorate

bench: tools build ## compare with Redis with two asynchronous replicas
	$(PYTHON) bench/compare.py

tools:
	./tools/install-tools

extended-tools: tools
	./tools/install-tools search-libraries kubernetes applications

# Caches the bytecode of the tests. Otherwise each worker of pytest would compile all of them.
bytecode: tools
	.venv/bin/pytest -qq --collect-only tests >/dev/null
