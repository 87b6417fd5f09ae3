# `make` lists the targets. Each target first installs missing packages (scripts/setup).
#
# Most targets use the dev profile, which builds RocksDB optimised (Cargo.toml), and share one target
# directory. Cargo chooses the features of dependencies by the selected packages, so the targets keep to
# a few selections, and reuse each other's builds.

SHELL := /bin/bash
.DEFAULT_GOAL := help
.PHONY: help demo test test-rest crash nemesis bench loads growth hosts microbench fuzz book
.PHONY: check models powercuts cachecuts soak package setup fullsize openraftcrash downgrade

STAGE := scripts/stage
CARGO_TARGET_DIR ?= target
# CI fails if Cargo.lock is outdated; on other machines cargo updates it.
LOCKED := $(if $(CI),--locked)

# The `default-members` of Cargo.toml, which need neither gRPC nor the server.
ENGINE := --features tools,metrics $(LOCKED)
# All other packages.
REST := --workspace $(LOCKED) $(addprefix --exclude ,raft-rocks raft-rocks-chaos \
	raft-rocks-memstorage raft-rocks-node raft-rocks-testkit raft-storage-conformance)
# raft-rs supports one codec per build, so the crates for embedders are checked a second time with prost.
# That build also covers `multi-threaded-cf`, with which an application changes the types of `rocksdb`.
ENGINE_PROST := --package raft-rocks --package raft-rocks-node --package raft-storage-conformance --package raft-rocks-memstorage \
	--no-default-features --features raft-rocks/prost-codec,rocksdb/multi-threaded-cf,tools,metrics $(LOCKED)
ALL_PROST := $(ENGINE_PROST) --package raft-rocks-grpc

FUZZ_SECONDS ?= 60
FUZZ_TARGETS ?= entry_codec keys storage_ops wal manifest sst_end export envelope openraft_codec
CRASH_ROUNDS ?= 160
POWER_CUTS ?= 1000
IMAGES ?= 600
FILE_SYSTEMS ?= ext4 xfs btrfs
CLUSTER_SEEDS ?= 2000
HOST_SEEDS ?= 1000
# `make test` uses fixed seeds. The long targets run the same tests with more rounds, and with new seeds.
ifndef SEED
SEED := $(shell echo $$((RANDOM * 32768 + RANDOM)))
endif
# A run that includes the thorough variant of a test does not need the brief one.
SKIP_BRIEF := --skip ::brief
CAMPAIGN := RAFT_ROCKS_ALL_CASES=true RAFT_ROCKS_SEED=$(SEED) cargo test
# The dev profile leaves this project's crates unoptimised, which pays only for short runs.
OPTIMISED := $(foreach crate,raft-rocks raft-rocks-node raft-rocks-testkit,--config profile.dev.package.$(crate).opt-level=1)
# A test among the targets makes cargo choose the features of `make test`.
BUILD_CRASH_PROGRAM := $(STAGE) "build" cargo build $(ENGINE) --test demo --bin raft-rocks-crash
CRASH_PROGRAM := $(CARGO_TARGET_DIR)/debug/raft-rocks-crash
VOLUME_DIR := $(CARGO_TARGET_DIR)/bench/volume
WITH_VOLUME := $(if $(VOLUME),scripts/emulated-volume $(VOLUME_DIR))

# Tests link a prebuilt RocksDB unless ROCKSDB_COMPILE=1. Benchmarks and packages never do, because that
# of conda-forge computes checksums in software.
ifneq ($(filter bench growth server-bench microbench package ctl-manual,$(MAKECMDGOALS)),)
export ROCKSDB_COMPILE := 1
else ifneq ($(filter-out help setup book,$(MAKECMDGOALS)),)
PREBUILT := $(if $(filter 1 true,$(ROCKSDB_COMPILE)),,$(or $(ROCKSDB_LIB_DIR),$(shell scripts/prebuilt-rocksdb)))
endif
ifneq ($(PREBUILT),)
export ROCKSDB_LIB_DIR := $(PREBUILT)
export LD_LIBRARY_PATH := $(PREBUILT)$(if $(LD_LIBRARY_PATH),:$(LD_LIBRARY_PATH))
endif

help:
	@sed -nE 's/^##@ (.*)/\n\1/p; s/^([a-z-]+):.*## (.*)/  \1\t\2/p' $(MAKEFILE_LIST) | expand -t 22

##@ For users

# Without the feature `tools`, testing/chaos has only the demo. The dependencies keep the features of `make test`.
demo: setup ## Runs three processes on DurableNode under load, with kills and a joining node, and checks their data
	@$(STAGE) "build" cargo build --features metrics $(LOCKED) --test demo --bin raft-rocks-demo --bin replicated-map
	@$(STAGE) "demo: a replicated map under load and kills" $(CARGO_TARGET_DIR)/debug/raft-rocks-demo

test: setup ## Tests the store, DurableNode, the conformance suite, the MemStorage interface and the demo
	@scripts/setup test
	@scripts/test --doc $(ENGINE)

test-rest: setup ## Tests all other crates: the gRPC runtime and its nemesis, the openraft adapter, the tool, the server and the benchmarks
	@scripts/setup test-rest
	@scripts/test --doc $(REST)

crash: setup ## Simulates kills, I/O errors and corrupt files, and as root power cuts and full disks; CRASH_ROUNDS (160) scales it
	@scripts/setup crash
	@$(BUILD_CRASH_PROGRAM)
	@$(STAGE) "fault tests" $(CRASH_PROGRAM) --rounds $(CRASH_ROUNDS) --seed $(SEED) --out $(CARGO_TARGET_DIR)/crash $(CRASH)

nemesis: setup ## Checks clusters of DurableNode, of RawNode, of Host and of the gRPC runtime for linearizability under kills, partitions and, as root, power cuts; NEMESIS passes flags (--minutes 45)
	@scripts/setup mounts
	@$(STAGE) "build" cargo build $(REST) --test grpc_histories --bin raft-rocks-grpc-nemesis
	@$(STAGE) "nemesis: clusters under faults" $(CARGO_TARGET_DIR)/debug/raft-rocks-grpc-nemesis --seed $(SEED) --out $(CARGO_TARGET_DIR)/nemesis $(NEMESIS)

# The test kit is selected, but not compiled, so that this target and the next share their RocksDB.
bench: setup ## Compares the store with raft-engine, RocksDB and bare files; COMPARE passes flags (--quick); VOLUME=ext4 or xfs adds an emulated network volume (needs root)
	@$(if $(VOLUME),$(STAGE) "trial of the emulated volume" $(WITH_VOLUME) true)
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-bench --package raft-rocks-testkit --bin raft-rocks-bench
	@$(STAGE) "comparison" $(WITH_VOLUME) $(CARGO_TARGET_DIR)/release/raft-rocks-bench compare $(if $(VOLUME),--volume-dir $(VOLUME_DIR)) $(COMPARE)

loads: setup ## Measures the gRPC runtime in processes: rates, failovers, a join and a returning member; LOADS passes flags (--help)
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-grpc-testing --bin raft-rocks-loads
	@$(STAGE) "loads" $(CARGO_TARGET_DIR)/release/raft-rocks-loads $(LOADS)

growth: setup ## Times the calls of the store, the node and the openraft adapter at a usual size and at ten times that; GROWTH passes flags (--help)
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-growth
	@$(STAGE) "growth" $(CARGO_TARGET_DIR)/release/raft-rocks-growth $(GROWTH)

hosts: setup ## Compares a Host of many groups with a plain loop and with lone nodes; HOSTS passes flags (--help)
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-growth
	@$(STAGE) "hosts" $(CARGO_TARGET_DIR)/release/raft-rocks-growth hosts $(HOSTS)

microbench: setup ## Runs the criterion benches; BENCH names one of them (append, write_ready, read, recovery)
	@$(STAGE) "benches" cargo bench --bench '$(or $(BENCH),*)' $(LOCKED)

fuzz: setup ## Runs each of FUZZ_TARGETS (entry_codec keys storage_ops wal manifest sst_end export envelope openraft_codec) for FUZZ_SECONDS (60); stops at the first finding
	@scripts/setup fuzz
	@scripts/fuzz $(FUZZ_SECONDS) $(FUZZ_TARGETS)

book: ## Builds the book in target/book, and checks the links of all documents
	@scripts/setup book
	@$(STAGE) "book and links" scripts/book

##@ For contributors

check: setup book ## Checks format, lints, slow variants of tests, the second codec, benches, alerts, documents and packages
	@scripts/setup check
	@$(STAGE) "format" cargo fmt --all --check
	@$(STAGE) "format of the fuzz targets" cargo fmt --manifest-path fuzz/Cargo.toml --check
	@$(STAGE) "lints" cargo clippy --workspace --all-targets --features tools,metrics $(LOCKED) -- -D warnings
	@$(STAGE) "lints, default features" cargo clippy --package raft-rocks --package raft-rocks-memstorage $(LOCKED) -- -D warnings
	@$(STAGE) "lints, the node without hidden items" cargo clippy --package raft-rocks-node --package raft-rocks-memstorage $(LOCKED) -- -D warnings
	@$(STAGE) "lints, default features of gRPC" cargo clippy --package raft-rocks-grpc --package raft-rocks-memstorage $(LOCKED) -- -D warnings
	@$(STAGE) "lints, services without hidden items" cargo clippy --package raft-rocks-server --package raft-rocks-locks $(LOCKED) -- -D warnings
	@$(STAGE) "lints, smallest tool and nemesis without hidden items of gRPC" cargo clippy --package raft-rocks-ctl --package raft-rocks-grpc-testing --no-default-features $(LOCKED) -- -D warnings
	@$(STAGE) "lints, prost codec" cargo clippy --all-targets $(ALL_PROST) -- -D warnings
	@$(STAGE) "types of the engine's fuzz targets" cargo check --manifest-path fuzz/Cargo.toml --features envelope,openraft_codec,storage_ops $(LOCKED)
	@$(STAGE) "dependencies of the targets for users" scripts/check-builds "$(ENGINE)" "$(REST)"
	@$(STAGE) "the tool without its features" scripts/check-tool $(ENGINE)
	@$(STAGE) "slow variants of the engine's tests" scripts/test --variants $(ENGINE)
	@$(STAGE) "nodes with wakers" env RAFT_ROCKS_WAKER=true scripts/test $(ENGINE) --test node --test node_faults -- $(SKIP_BRIEF) \
		flow:: loads:: transfers:: catch_ups:: handovers:: disk_space::nodes disk_space::rows
	@$(STAGE) "slow variants of the other tests" scripts/test --variants $(REST)
	@$(STAGE) "tests, prost codec" scripts/test $(ENGINE_PROST) --lib --test conformance
	@$(STAGE) "clusters and envelopes, prost codec" scripts/test $(ENGINE_PROST) --test node -- $(SKIP_BRIEF) nodes_survive limits::
	@$(STAGE) "benches run once" cargo bench --profile dev --bench '*' $(ENGINE) -- --test
	@scripts/test-alerts
	@$(STAGE) "names in documents" scripts/doc-tests
	@$(STAGE) "documents" env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --features tools,metrics,openraft-0-10,raft-rocks/docs $(LOCKED)
	@$(STAGE) "contents of packages" scripts/check-packages
	@$(STAGE) "package" cargo package --package raft-rocks --package raft-rocks-node --package raft-storage-conformance --allow-dirty $(LOCKED)

models: setup ## Runs CLUSTER_SEEDS (2,000) clusters of DurableNode and HOST_SEEDS (1,000) of Host under faults, and checks the store and the group commit against models
	@$(STAGE) "plain clusters" env RAFT_ROCKS_CLUSTER_SEEDS=$(CLUSTER_SEEDS) $(CAMPAIGN) $(ENGINE) $(OPTIMISED) --test node nodes_survive -- $(SKIP_BRIEF) --nocapture
	@$(STAGE) "hosts" env RAFT_ROCKS_CLUSTER_SEEDS=$(HOST_SEEDS) $(CAMPAIGN) $(ENGINE) $(OPTIMISED) --test node hosts_survive -- $(SKIP_BRIEF) --nocapture
	@$(STAGE) "models of store and group commit" env RAFT_ROCKS_SCRIPTS=3000 RAFT_ROCKS_OPTION_ROUNDS=3 RAFT_ROCKS_SHUTTLE_SCHEDULES=10000 \
		$(CAMPAIGN) $(ENGINE) $(OPTIMISED) --test conformance --test group_commit_model

powercuts: export RAFT_ROCKS_FORBID_SKIPS := true
powercuts: setup ## Divides POWER_CUTS (1,000) among ext4, xfs and btrfs, with further cuts of a borrowed database and controls on each (needs root)
	@scripts/setup mounts
	@$(BUILD_CRASH_PROGRAM)
	@set -e; systems=($(FILE_SYSTEMS)); for system in $${systems[@]}; do \
		RAFT_ROCKS_CUT_FS=$$system $(STAGE) "power cuts on $$system" $(CRASH_PROGRAM) --part "power cuts" --part borrowed --part control \
			--rounds $$((($(POWER_CUTS) - 1) / $${#systems[@]} + 1)) --seed $(SEED) --out $(CARGO_TARGET_DIR)/crash/$$system; done

cachecuts: setup ## Checks IMAGES (600) power cuts of a disk with a volatile cache on ext4 and xfs, and a third as many of the SQLite example, with controls (needs root and FUSE)
	@scripts/setup crash
	@$(BUILD_CRASH_PROGRAM)
	@$(STAGE) "power cuts with a volatile cache" $(CRASH_PROGRAM) --part "volatile cache" --rounds $(IMAGES) --seed $(SEED) --out $(CARGO_TARGET_DIR)/crash/cache
	@$(STAGE) "power cuts of the SQLite example" env RAFT_ROCKS_FORBID_SKIPS=true RAFT_ROCKS_CUT_IMAGES=$$((($(IMAGES) + 2) / 3)) \
		$(CAMPAIGN) $(REST) --test sqlite power_cuts:: -- $(SKIP_BRIEF) --nocapture

openraftcrash: setup ## Kills the openraft adapter, and as root cuts its power; CRASH_ROUNDS (160) scales it
	@scripts/setup mounts
	@$(STAGE) "crashes of the openraft adapter" env RAFT_ROCKS_CRASH_ROUNDS=$$((2 * $(CRASH_ROUNDS))) RAFT_ROCKS_CUT_ROUNDS=$$((($(CRASH_ROUNDS) + 3) / 4)) \
		$(CAMPAIGN) $(LOCKED) --package raft-rocks-openraft --test crashes -- --nocapture survive_a_

downgrade: setup ## Lets the current code and the last release, built from the history, take turns on one store
	@$(STAGE) "downgrade and second upgrade" scripts/downgrade

fullsize: setup ## Runs the tests of loads and disk space at their full sizes, with the default options (some need root)
	@scripts/setup mounts
	@$(STAGE) "logs of several GiB" env $(CAMPAIGN) $(ENGINE) --test engine --test faults -- --ignored --nocapture with_default_sizes
	@$(STAGE) "nodes" env RAFT_ROCKS_FULL_SIZE=true $(CAMPAIGN) $(ENGINE) --test node --test node_faults -- $(SKIP_BRIEF) --nocapture --test-threads 1 \
		loads:: flow:: transfers:: catch_ups:: machines:: disk_space::nodes disk_space::rows
	@$(STAGE) "overload and slow links over gRPC" env $(CAMPAIGN) $(REST) --test runtime -- --ignored --nocapture --test-threads 1 full_sizes::

soak: setup ## Writes 20 GiB to 256 changing groups and fails if resources grow (SOAK="--rounds 6")
	@$(STAGE) "soak" cargo run $(LOCKED) --package raft-rocks-bench -- soak $(SOAK)

package: setup ## Packages the crate and builds it from the archive
	@$(STAGE) "package, built from its archive" cargo package --package raft-rocks --package raft-rocks-node --package raft-storage-conformance $(LOCKED)

setup: ## Installs missing packages (Debian, Ubuntu), or names them
	@scripts/setup
	@$(if $(PREBUILT),,scripts/rocksdb-progress $$PPID >/dev/null &)

include apps/ctl/targets.mk
include apps/server/targets.mk
