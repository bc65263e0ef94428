# `make run` starts a local cluster and `make test` runs the quick test tier. `src/docs/testing.md` describes the tiers
# and the Cargo profiles.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:
.ONESHELL:
MAKEFLAGS += --no-print-directory

IN_CI := $(filter-out 0 false,$(CI))

# If CI or QUORATE_CACHE is set, build outside the checkout, so that the next checkout reuses dependencies and tools.
# An explicit CARGO_TARGET_DIR or an unwritable cache directory disables this.
ifneq ($(QUORATE_CACHE)$(IN_CI),)
ifndef CARGO_TARGET_DIR
QUORATE_CACHE_USED := $(shell cache="$${QUORATE_CACHE:-$${XDG_CACHE_HOME:-$$HOME/.cache}/quorate}"; \
	mkdir -p "$$cache/target" 2>/dev/null && [[ -w "$$cache/target" ]] && cd "$$cache" && pwd)
endif
endif
ifneq ($(QUORATE_CACHE_USED),)
export QUORATE_CACHE_USED
export CARGO_TARGET_DIR := $(QUORATE_CACHE_USED)/target
export PATH := $(QUORATE_CACHE_USED)/tools/bin:$(PATH)
endif
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin

# CI runs all tests even after a failure, never updates Cargo.lock, and has no use for incremental state.
ifneq ($(IN_CI),)
LOCKED := --locked
export NEXTEST_PROFILE := ci
export CARGO_INCREMENTAL := 0
endif
NEXTEST_PROFILE ?= default

NEXTEST := cargo nextest run $(LOCKED) --profile $(NEXTEST_PROFILE)
# The simulator is built on its own, because Cargo would unify its `fault-injection` feature into the server.
DEV := --workspace --exclude quorate-sim
SIM := --cargo-profile sim --package quorate-sim --package quorate-protocol
RELEASE := --release --package quorate --test it
SYSTEM := $(RELEASE) --config .cargo/system.toml
# The default filter in .config/nextest.toml selects the quick tier. The system tier runs the rest.
ALL := --ignore-default-filter
# Tests that do not fit into the system tier's budget. `make soak-system` runs them.
LONG_SIM := test(/^(layout_changes_with_one_fault_|fixed_seeds_|large_clusters_)/)
LONG_PROCESS := (test(/^(release_artifacts::|upgrade::|bench_report::|http_examples::go_|bench_run::two_builds_)/) \
	or test(/^(sites::|watch::delete_is_delivered_|python::recipes_survive_)/) \
	or test(/^chunk_files::(chunk_directory_without_space_|failing_chunk_disk_)/) or test(/^s3::slow_copies_/) \
	or test(/^(chaos::long_|chaos::.*_in_one_direction_|rebalance::cluster_grows_)/) \
	or test(/^(bench_run::(stall_|open_loop_)|full_disk::(full_cluster_|s3_frees_)|image::pods_|s3::restic_)/))

.PHONY: help run test test-system build package soak soak-system soak-s3 bench bench-scale bench-etcd bench-moves clean \
	deps deps-compilers deps-test deps-system deps-package deps-go deps-etcd fmt clippy build-dev unit doctest build-sim sim process \
	deny doc sim-system build-release process-system image manifests deps-manifests deps-s3 soak-sim release deps-release \
	deps-run deps-previous fuzz deps-fuzz soak-dynamodb deps-dynamodb bench-sites deps-sites bench-ycsb \
	deps-plots advisories deps-deny soak-mixed

help: ## list the targets
	@awk -F':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-15s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

run: deps-run ## start three nodes in one process; ARGS go to `quorate dev`, such as ARGS=--ephemeral
	@exec cargo --config .cargo/run.toml run $(LOCKED) -- dev $(ARGS)

test: ## the quick tier: lints, unit tests, the simulator and quick process tests
	@.ci/stages $@ deps-test +build-sim fmt clippy build-dev unit doctest process build-sim sim

test-system: ## the system tier: process tests on an optimized binary, third-party clients, containers; needs root
	@.ci/stages $@ deps-system deny doc sim-system build-release process-system

build: deps ## build `quorate` and `quorate-sim` in target/release
	cargo build --release $(LOCKED)
	cargo build --release $(LOCKED) --package quorate-sim

package: deps-package ## build a Debian package in target/debian
	cargo build --release $(LOCKED)
	mkdir -p target/debian
	deploy/package "$(or $(CARGO_TARGET_DIR),target)/release/quorate" target/debian

IMAGE ?= localhost/quorate:latest

image: deps ## build a container image with docker, podman or buildah; IMAGE sets the tag and ENGINE the tool
	cargo build --release $(LOCKED)
	deploy/image "$(or $(CARGO_TARGET_DIR),target)/release/quorate" "$(IMAGE)"

# The check for known vulnerabilities comes before the long build. Only SKIP_ADVISORIES=1 omits it.
ADVISORIES := $(if $(filter 1,$(SKIP_ADVISORIES)),,advisories)

release: $(ADVISORIES) deps-release ## build the package, tarball, image, wheel and bill of materials in target/dist
	cargo build --release --locked
	mkdir -p target
	rm -rf target/dist
	deploy/release "$(or $(CARGO_TARGET_DIR),target)/release/quorate" target/dist
	[[ -n "$(ADVISORIES)" ]] || echo '*** release: SKIPPED the check for known vulnerabilities (SKIP_ADVISORIES=1)' >&2

# cargo-deny fetches the advisory database with git, which can take it from a local clone instead.
ifdef ADVISORY_DB
advisories deny: export GIT_CONFIG_COUNT := 1
advisories deny: export GIT_CONFIG_KEY_0 := url.file://$(abspath $(ADVISORY_DB)).insteadOf
advisories deny: export GIT_CONFIG_VALUE_0 := https://github.com/RustSec/advisory-db
endif

advisories: deps-deny ## check the dependencies for known vulnerabilities; ADVISORY_DB names a clone of the database
	@[[ -z "$(ADVISORY_DB)" ]] || git -C "$(ADVISORY_DB)" show --no-patch --format='advisories: the database is from %cs' main
	cargo deny --locked --log-level error --workspace check advisories || {
	  echo '*** advisories: the check failed or could not run; see deploy/install.md#release-artifacts' >&2
	  exit 1
	}

deps: ## install missing compilers and compile the vendored RocksDB, once per machine
	@.ci/deps build

deps-compilers deps-run deps-test deps-system deps-package deps-go deps-etcd deps-manifests deps-s3 deps-release \
deps-previous deps-fuzz deps-dynamodb deps-sites deps-plots deps-deny:
	@.ci/deps $(@:deps-%=%)

# Stages of `make test`. Each can be run alone; ARGS go to nextest.

clippy build-dev unit doctest process build-sim sim doc sim-system build-release: deps-test
build-release: deps
deny: deps-deny
process-system: deps-system

fmt:
	cargo fmt --all --check

# The second command covers the code that is compiled only without `fault-injection`.
clippy:
	cargo clippy $(LOCKED) --workspace --all-targets -- -D warnings
	cargo clippy $(LOCKED) --package quorate-shard -- -D warnings

build-dev:
	$(NEXTEST) $(DEV) --no-run

# Many tests wait for timers or the disk, so two share a core.
unit process: export NEXTEST_TEST_THREADS ?= $(shell echo $$((2 * $$(nproc))))

# The tests of `quorate-protocol` run in the `sim` stage, because the planner is slow without optimization.
unit:
	$(NEXTEST) $(DEV) -E 'not binary(=it) and not package(=quorate-protocol)' $(ARGS)

doctest:
	cargo test $(LOCKED) $(DEV) --doc

process:
	$(NEXTEST) $(DEV) -E 'binary(=it)' $(ARGS)

build-sim:
	$(NEXTEST) $(SIM) --no-run

sim:
	$(NEXTEST) $(SIM) $(ARGS)

# Stages of `make test-system`.

# The advisory database is a git repository. Without network access that check is skipped, with a message.
deny:
	@echo 'cargo deny check bans licenses sources'
	cargo deny --log-level error --workspace check bans licenses sources
	if timeout 60 cargo deny --log-level off fetch db 2>/dev/null; then
	  make advisories
	else
	  echo '*** deny: SKIPPED the check for known vulnerabilities: github.com/RustSec/advisory-db cannot be fetched'
	fi

doc:
	RUSTDOCFLAGS='-D warnings' cargo doc $(LOCKED) --workspace --no-deps

sim-system:
	$(NEXTEST) $(SIM) $(ALL) -E 'not default() and not $(LONG_SIM)' $(ARGS)

build-release:
	$(NEXTEST) $(SYSTEM) --no-run

# Most of these tests wait for timers, so four of them share two cores. .config/nextest.toml lists the exceptions.
process-system:
	@skipped='none()'
	if ! command -v minio >/dev/null; then
	  echo '*** process-system: SKIPPED the backup to MinIO: put minio or micromamba on the PATH'
	  skipped='test(::minio_)'
	fi
	NEXTEST_TEST_THREADS=4 $(NEXTEST) $(SYSTEM) $(ALL) -E 'not default() and not $(LONG_PROCESS)'" and not $$skipped" $(ARGS)

# Open-ended runs.

soak: manifests soak-sim ## run `manifests`, then `soak-sim`

manifests: deps-manifests ## validate the Kubernetes manifests with a real API server, and the Compose file
	cargo build $(LOCKED)
	export PATH="$$(.ci/deps manifests-path):$$PATH"
	tests/manifests "$(or $(CARGO_TARGET_DIR),target)/debug/quorate"

soak-sim: deps-compilers ## simulate fresh seeds until Ctrl-C; ARGS go to `quorate-sim`, such as ARGS='--minutes 30'
	@exec cargo run --release $(LOCKED) --package quorate-sim -- --soak $(ARGS)

soak-system: deps-system deps-go deps-previous ## long tests, upgrade tests, and the quick process tests, optimized
	$(NEXTEST) $(SIM) $(ALL) --run-ignored all -E '$(LONG_SIM)'
	OLD_QUORATE="$$(.ci/deps previous-path)" $(NEXTEST) $(SYSTEM) $(ALL) -E 'default() or $(LONG_PROCESS)'

soak-s3: deps-s3 ## run SDKs, data tools, a browser and conformance suites against the S3 API; ARGS select tests
	@export S3_CLIENTS="$$(.ci/deps s3-path)"
	export PATH="$$S3_CLIENTS/bin:$$PATH"
	cargo test $(LOCKED) $(SYSTEM) -- --ignored --nocapture s3::$(ARGS)

soak-dynamodb: deps-dynamodb ## run the AWS CLI, OpenTofu, Vault and libraries against the DynamoDB API; ARGS select tests
	@export DYNAMODB_CLIENTS="$$(.ci/deps dynamodb-path)"
	export PATH="$$DYNAMODB_CLIENTS/bin:$$PATH"
	cargo test $(LOCKED) $(SYSTEM) -- --ignored --nocapture --test-threads 2 dynamodb::applications::$(ARGS)

MINUTES ?= 60

soak-mixed: deps ## load on all APIs under faults, ring changes and backups, for MINUTES (60); SEED repeats the faults
	MINUTES=$(MINUTES) cargo test $(LOCKED) $(RELEASE) -- --ignored --nocapture endurance::

FUZZ_TARGETS ?= $(notdir $(wildcard tests/fuzz/corpus/*))
FUZZ_SECONDS ?= 300
# An input may take 5 seconds, and may be as long as a value. The targets limit their own allocations.
FUZZ_LIMITS := -timeout=5 -rss_limit_mb=1024 -max_len=1048576

# libFuzzer adds new inputs to the first of its directories, so the corpus in the checkout stays unchanged.
fuzz: deps-fuzz ## fuzz the decoders for FUZZ_SECONDS per target; FUZZ_TARGETS selects some, and ARGS go to libFuzzer
	@out="$$(realpath -m "$(or $(CARGO_TARGET_DIR),target)")/fuzz"
	cd tests/fuzz
	export CARGO_PROFILE_RELEASE_LTO=false
	host="$$(rustc --print host-tuple)"
	cargo fuzz build --fuzz-dir . --target "$$host" --target-dir "$$out" --sanitizer none --features libfuzzer fuzzer
	for target in $(FUZZ_TARGETS); do
	  echo "fuzz: $$target"
	  mkdir -p "$$out/corpus/$$target" "$$out/failures"
	  QUORATE_FUZZ_TARGET=$$target "$$out/$$host/release/fuzzer" $(FUZZ_LIMITS) -max_total_time=$(FUZZ_SECONDS) \
	    -entropic_scale_per_exec_time=1 -artifact_prefix="$$out/failures/$$target-" $(ARGS) \
	    "$$out/corpus/$$target" "corpus/$$target"
	done

bench: deps ## three minutes of load on a local cluster; ARGS go to `quorate bench suite`, such as ARGS=--quick
	@exec cargo run --release $(LOCKED) -- bench suite $(ARGS)

# If NEW_QUORATE names the server, the quicker build of the system tier is enough for the load generator.
SCALE := cargo bench $(LOCKED) --bench scale $(if $(NEW_QUORATE),--config .cargo/system.toml)

bench-scale: deps ## slow nodes, flushes, repair, objects and large data, in about 45 minutes; ARGS select scenarios
	@exec $(SCALE) -- $(ARGS)

bench-sites: deps-sites $(if $(NEW_QUORATE),,deps) ## three sites on slow links, in six minutes; ARGS select scenarios
	@[[ -n "$(NEW_QUORATE)" ]] || cargo build --release $(LOCKED)
	exec python3 -B tests/bench/sites/main.py "$(or $(NEW_QUORATE),$(or $(CARGO_TARGET_DIR),target)/release/quorate)" $(ARGS)

bench-ycsb: deps-plots $(if $(NEW_QUORATE),,deps) ## YCSB A to F and a killed node, in five minutes; draws the plots in src/docs
	@[[ -n "$(NEW_QUORATE)" ]] || cargo build --release $(LOCKED)
	exec /usr/bin/python3 -B tests/bench/ycsb.py "$(or $(NEW_QUORATE),$(or $(CARGO_TARGET_DIR),target)/release/quorate)" src/docs

bench-etcd: deps-etcd ## compare linearizable tables with a three-member etcd cluster, in two minutes
	@exec $(SCALE) -- etcd $(ARGS)

bench-moves: deps ## measure the speed of rebalancing and its effect on requests
	cargo test $(LOCKED) $(RELEASE) -- --ignored --nocapture rebalance_speed::

clean: ## remove what was built in this checkout; RocksDB stays in the cache
	rm -rf target .cargo/local.toml
