# `make help` lists the main targets. `src/docs/internals/testing.md` describes the test tiers and the suites, and
# `src/docs/internals/builds.md` the builds.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:
.ONESHELL:
MAKEFLAGS += --no-print-directory

export IN_CI := $(filter-out 0 false,$(CI))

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
KEEP_GOING := --no-fail-fast
export NEXTEST_PROFILE := ci
export CARGO_INCREMENTAL := 0
endif

TARGET := $(or $(CARGO_TARGET_DIR),target)
# The one build of `make run`, the process tests and the simulator. Cargo derives the features from the selected
# packages, so any other selection would compile our crates again.
SHARED := $(LOCKED) --config .cargo/run.toml --package quorate --package quorate-sim
UNIT := $(LOCKED) --workspace --lib --test fuzz
RELEASE := $(LOCKED) --release --package quorate

# The standard runner has no time limit. `--foreground` keeps the tests within reach of Ctrl-C.
TEST_TIMEOUT := 60m
TEST := cargo test --config "target.'cfg(unix)'.runner = 'timeout --foreground --verbose $(TEST_TIMEOUT)'"

# The names of the tests that are marked `#[ignore = "TIER"]`: $(call tier,TIER)
tier = $$(grep -rhA1 --include='*.rs' '\[ignore = "$(1)"\]$$' src tests | sed -n 's/.*fn \(\w*\)(.*/\1/p')
# Those of them that contain FILTER. Without any name, the runner would select all tests.
filtered = $$(grep -F -e '$(FILTER)' <<<"$(call tier,$(1))" || echo no-test)
# Runs those of the process tests whose names contain FILTER: $(call nextest,BUILD,TIER)
nextest = cargo nextest run $(1) --test it --run-ignored only -E "test(/.*$(FILTER)/)$${except:-}" $(ARGS) $(call tier,$(2))

.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' Makefile)

help:
	@awk -F':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-12s %s\n", $$1, $$2 }' Makefile

# The nodes run from a copy, because plain Cargo commands replace the original with a slower binary.
run: ## start three local nodes; ARGS go to `quorate dev`
	@.ci/preflight ports $(ARGS)
	.ci/preflight disk 2
	.ci/deps run
	cargo build $(SHARED) --bin quorate
	install -D "$(TARGET)/debug/quorate" target/quorate
	exec target/quorate dev $(ARGS)

# Runs the stages of a tier, except for those in OMIT, which `.ci/run` schedules itself: $(call stages,TARGET...)
OMIT :=
stages = .ci/stages $@ $(filter-out $(OMIT),$(1))

test: ## unit tests, quick process tests and 105 simulated clusters
	@.ci/preflight disk 6
	$(call stages,deps-run build-shared process seeds unit)

check: ## lints, documentation, injected bugs, models and fresh seeds
	@.ci/preflight disk 8
	$(call stages,deps-run lint book deny clippy sim-checks models doc)

test-system: ## chaos, third-party clients and containers; needs root
	@.ci/preflight disk 8
	$(call stages,deps-system build-shared process-system)

sim: deps-compilers ## the simulator; ARGS='--seed 7' or ARGS='--soak --minutes 30'
	@cargo build $(SHARED) --bin quorate-sim
	exec "$(TARGET)/debug/quorate-sim" $(ARGS)

MINUTES ?= 60

soak: ## long tests; SUITE=system, s3, dynamodb, mixed, unattended, upgrade or manifests
	@suite='$(or $(SUITE),system)'
	case $$suite in
	system)
	  make deps deps-system deps-go
	  $(TEST) $(SHARED) --test sim -- --ignored $(call filtered,soak)
	  cargo test $(RELEASE) --test it --quiet -- $(FILTER)
	  $(call nextest,$(RELEASE) --no-tests warn,\(system\|long\|soak\)) ;;
	s3 | dynamodb)
	  .ci/deps $$suite
	  clients=$$(.ci/deps $$suite-path)
	  export "$${suite^^}_CLIENTS=$$clients" PATH="$$clients/bin:$$PATH"
	  $(call nextest,$(SHARED) --profile clients,soak-$(SUITE)) ;;
	mixed | unattended)
	  make deps
	  MINUTES=$(MINUTES) cargo test $(RELEASE) --test it -- --ignored --nocapture $(call tier,soak-$(SUITE)) ;;
	upgrade)
	  .ci/deps previous
	  export PREVIOUS_QUORATE="$$(.ci/deps previous-path)"
	  cargo test $(SHARED) --test it -- --ignored --nocapture $(call tier,soak-upgrade) ;;
	manifests)
	  .ci/deps manifests
	  cargo build $(SHARED) --bin quorate
	  PATH="$$(.ci/deps manifests-path):$$PATH" tests/manifests "$(TARGET)/debug/quorate" ;;
	*)
	  echo "there is no suite \"$$suite\"; \`make help\` lists them" >&2
	  exit 1 ;;
	esac

bench: ## benchmarks; SUITE=load, ycsb, alternatives, etcd, dynamo, sites, moves, costs or large
	@exec tests/bench/run $(or $(SUITE),load) $(if $(filter moves,$(SUITE)),$(call tier,bench-moves),$(ARGS))

build: build-release ## `quorate` and `quorate-sim` for production, in target/release
	cargo build --release $(LOCKED) --package quorate-sim

package: deps-package build-release
	mkdir -p target/debian
	deploy/package "$(TARGET)/release/quorate" target/debian

IMAGE ?= localhost/quorate:latest

image: build-release
	deploy/image "$(TARGET)/release/quorate" "$(IMAGE)"

# The check for known vulnerabilities comes before the long build. Only SKIP_ADVISORIES=1 omits it.
ADVISORIES := $(if $(filter 1,$(SKIP_ADVISORIES)),,advisories)

# The architectures of a release, such as ARCH='x86_64 aarch64'. Only aarch64 can be built on another processor.
HOST := $(shell uname -m)
ARCH := $(HOST)
OPTIMIZED := target/optimized/quorate
CROSS := target/aarch64/quorate
# An unknown architecture has no rule. The native binary comes last, so that the local image with the release's tag runs.
RELEASED := $(patsubst aarch64,$(CROSS),$(filter-out $(HOST),$(ARCH))) $(if $(filter $(HOST),$(ARCH)),$(OPTIMIZED))
# The process tests that check histories under faults and need no third-party client.
RELEASE_TESTS := cas_chaos:: chaos::cluster_converges_ objects::upload_ snapshots::backups_after_each_fault_

release: $(ADVISORIES) deps-release $(RELEASED) ## all artifacts, in target/dist; ARCH='x86_64 aarch64' adds ARM
	rm -rf target/dist
	deploy/release $(RELEASED) target/dist
	[[ -n "$(ADVISORIES)" ]] || echo '*** release: SKIPPED the check for known vulnerabilities (SKIP_ADVISORIES=1)' >&2

.PHONY: $(OPTIMIZED) $(CROSS)

$(OPTIMIZED): deps-release
	.ci/preflight disk 8 release
	deploy/optimize $@
	NEW_QUORATE="$$PWD/$@" make process FILTER='$(RELEASE_TESTS)' ARGS='--ignored --test-threads 1'

$(CROSS): deps-cross
	.ci/preflight disk 8 release
	deploy/cross $@
	AARCH64_QUORATE="$$PWD/$@" make process FILTER="$(call tier,cross)" ARGS=--ignored

book: deps-book ## the manual, in target/book
	mdbook build src/docs

reference: ## regenerate the manual's pages of commands, settings, metrics, findings and memory pools
	UPDATE_REFERENCE=1 make process FILTER=reference::

clean: ## remove what was built in this checkout
	rm -rf target .cargo/local.toml

deps:
	@.ci/preflight disk 4 release
	.ci/deps build

deps-%:
	@.ci/deps $*

build-release: deps
	cargo build $(RELEASE)

# The stages of the tiers. Each can be run alone; FILTER selects tests by name, and ARGS go to the test runner.

build-shared process seeds unit clippy doc models sim-checks: deps-run

build-shared:
	cargo test $(SHARED) --test it --test tidy --test sim --no-run

# A user needs no Python to run `make test`.
process:
	@if [[ -z "$(IN_CI)" ]] && ! python3 -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; then
	  echo '*** process: SKIPPED the test of the Python client: put Python 3.15 or later on the PATH'
	  skip='--skip python::basic_calls_'
	fi
	$(TEST) $(SHARED) --test it --test tidy $(KEEP_GOING) --quiet -- $(FILTER) $${skip:-} $(ARGS)

seeds:
	$(TEST) $(SHARED) --test sim --quiet -- $(FILTER) $(ARGS)

unit:
	$(TEST) $(UNIT) $(KEEP_GOING) --quiet -- $(FILTER) $(ARGS)

lint: deps-lint
	@status=0
	cargo fmt --all --check || status=1
	.ci/lint
	exit "$$status"

# The second command covers the code that is compiled only without `fault-injection`.
clippy:
	cargo clippy $(LOCKED) --workspace --all-targets -- -D warnings
	cargo clippy $(LOCKED) --package quorate-protocol --package quorate-shard -- -D warnings

doc:
	RUSTDOCFLAGS='-D warnings' cargo doc $(LOCKED) --workspace --no-deps
	cargo test $(LOCKED) --workspace --doc --quiet

models:
	@$(TEST) $(UNIT) $(KEEP_GOING) --quiet -- --ignored $(call filtered,check) $(ARGS)

sim-checks:
	@$(TEST) $(SHARED) --test sim -- --ignored $(call filtered,check) $(ARGS)

# The advisory database is a git repository. Without network access that check is skipped, with a message.
deny: deps-deny
	@echo 'cargo deny check bans licenses sources'
	cargo deny --log-level error --workspace check bans licenses sources
	if timeout 60 cargo deny --log-level off fetch db 2>/dev/null; then
	  make advisories
	else
	  echo '*** deny: SKIPPED the check for known vulnerabilities: github.com/RustSec/advisory-db cannot be fetched'
	fi

# cargo-deny fetches the advisory database with git, which can take it from a local clone instead.
ifdef ADVISORY_DB
advisories deny: export GIT_CONFIG_COUNT := 1
advisories deny: export GIT_CONFIG_KEY_0 := url.file://$(abspath $(ADVISORY_DB)).insteadOf
advisories deny: export GIT_CONFIG_VALUE_0 := https://github.com/RustSec/advisory-db
endif

advisories: deps-deny
	@[[ -z "$(ADVISORY_DB)" ]] || git -C "$(ADVISORY_DB)" show --no-patch --format='advisories: the database is from %cs' main
	cargo deny --locked --log-level error --workspace check advisories || {
	  echo '*** advisories: the check failed or could not run; see src/docs/operate/install.md#release-artifacts' >&2
	  exit 1
	}

# `.ci/run` schedules the tests with the mark `long` separately.
SYSTEM_MARKS := \(system\|long\)

process-system: deps-system
	@if ! command -v minio >/dev/null; then
	  echo '*** process-system: SKIPPED the backup to MinIO: put minio or micromamba on the PATH'
	  except=' and not test(::minio_)'
	fi
	$(call nextest,$(SHARED),$(SYSTEM_MARKS))

FUZZ_TARGETS ?= $(notdir $(wildcard tests/fuzz/corpus/*))
FUZZ_SECONDS ?= 300
# An input may take 5 seconds, and may be as long as a value. The targets limit their own allocations.
FUZZ_LIMITS := -timeout=5 -rss_limit_mb=1024 -max_len=1048576

# libFuzzer adds new inputs to the first of its directories, so the corpus in the checkout stays unchanged.
fuzz: deps-fuzz ## fuzz the decoders of FUZZ_TARGETS for FUZZ_SECONDS each
	@out="$$(realpath -m "$(TARGET)")/fuzz"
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
