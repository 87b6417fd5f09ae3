# `make` lists the targets. Each target first installs missing packages (scripts/setup).
#
# Most targets use the dev profile, which builds RocksDB optimised (Cargo.toml), and share one target
# directory. Switching between the two codecs rebuilds nothing, because cargo keeps both. RocksDB is built
# once per codec, because bindgen's dependencies have other features; ccache makes the second build fast.

SHELL := /bin/bash
.DEFAULT_GOAL := help
.PHONY: help setup nemesis-program demo serverdemo test enginetest check book openapi fuzz sim nemesis sharded corruption damage crash powercuts soak bench clusterbench large microbench package manual deb

STAGE := scripts/stage
# CI fails if Cargo.lock is outdated; on other machines cargo updates it.
LOCKED := $(if $(CI),--locked)
FEATURES := --features tools,metrics $(LOCKED)
# raft-rs supports one codec per build, so the crates for embedders are checked a second time with prost.
# That build also covers `multi-threaded-cf`, with which an application changes the types of `rocksdb`.
PROST := --package raft-rocks --package raft-rocks-driver --package raft-rocks-grpc --package raft-storage-conformance \
	--package raft-rocks-memstorage --package raft-rocks-sim --no-default-features \
	--features raft-rocks/prost-codec,rocksdb/multi-threaded-cf,tools,metrics $(LOCKED)
# The tests whose results can depend on the codec.
PROST_TESTS := --lib --test conformance --test engine --test driver --test scripts --test cluster --test seeds
FUZZ_SECONDS ?= 60
FUZZ_TARGETS ?= entry_codec keys peer_frames resp storage_ops transactions
CRASH_ROUNDS ?= 160
POWER_CUTS ?= 1000
FILE_SYSTEMS ?= ext4 xfs btrfs
SPACE_SEEDS ?= 200
CLUSTER_SEEDS ?= 2000
IMPORT_SEEDS ?= 300
CARGO_TARGET_DIR ?= target
NEMESIS_PROGRAM := $(CARGO_TARGET_DIR)/debug/raft-rocks-nemesis
# `make test` uses fixed seeds. The long targets run the same tests with more rounds, and with new seeds.
ifndef SEED
SEED := $(shell echo $$((RANDOM * 32768 + RANDOM)))
endif
CAMPAIGN := RAFT_ROCKS_ALL_CASES=true RAFT_ROCKS_SEED=$(SEED) cargo test --workspace $(FEATURES)

# Tests link a prebuilt RocksDB unless ROCKSDB_COMPILE=1. Benchmarks and packages never do, because that
# of conda-forge computes checksums in software.
ifneq ($(filter bench clusterbench microbench package manual deb,$(MAKECMDGOALS)),)
export ROCKSDB_COMPILE := 1
else ifneq ($(filter-out help setup book,$(MAKECMDGOALS)),)
PREBUILT := $(if $(filter 1 true,$(ROCKSDB_COMPILE)),,$(or $(ROCKSDB_LIB_DIR),$(shell scripts/prebuilt-rocksdb)))
endif
ifneq ($(PREBUILT),)
export ROCKSDB_LIB_DIR := $(PREBUILT)
export LD_LIBRARY_PATH := $(PREBUILT)$(if $(LD_LIBRARY_PATH),:$(LD_LIBRARY_PATH))
endif

help: ## Lists the targets
	@sed -nE 's/^([a-z]+):.*## (.*)/\1\t\2/p' $(MAKEFILE_LIST) | expand -t 12

setup: ## Installs missing packages (Debian, Ubuntu), or names them
	@scripts/setup
	@$(if $(PREBUILT),,scripts/rocksdb-progress $$PPID >/dev/null &)

# With the whole workspace and one test, cargo picks the features of `test`, which then reuses all of this.
nemesis-program: setup
	@$(STAGE) "build" cargo build --workspace $(FEATURES) --bin raft-rocks-nemesis --test shim

# The same holds here: cargo compiles only the engine and the demo, but with the features of `test`.
demo: setup ## Runs three processes on DurableNode under load, with kills and a joining node, and checks their data
	@$(STAGE) "build" cargo build --workspace $(FEATURES) --bin raft-rocks-demo --bin replicated-map --test demo
	@$(STAGE) "demo: a replicated map under load and kills" $(CARGO_TARGET_DIR)/debug/raft-rocks-demo

serverdemo: nemesis-program ## Runs three servers under load with crashes, partitions and a joining node, and checks the history
	@$(STAGE) "demo: a cluster under load and kills" $(NEMESIS_PROGRAM) demo $(DEMO)

test: setup ## Runs the tests of every crate once
	@scripts/setup test
	@scripts/test --doc --workspace $(FEATURES)

enginetest: setup ## Runs only the tests of the engine, without compiling the driver or the server
	@scripts/setup test
	@scripts/test --doc --package raft-rocks $(FEATURES)

check: setup book ## Checks format, lints, slow variants of tests, the second codec, benches, alerts, documents and packages
	@$(STAGE) "format" cargo fmt --all --check
	@$(STAGE) "format of the fuzz targets" cargo fmt --manifest-path fuzz/Cargo.toml --check
	@$(STAGE) "lints" cargo clippy --workspace --all-targets $(FEATURES) -- -D warnings
	@$(STAGE) "lints, default features" cargo clippy --package raft-rocks $(LOCKED) -- -D warnings
	@$(STAGE) "lints, prost codec" cargo clippy --all-targets $(PROST) -- -D warnings
	@$(STAGE) "slow variants of tests" scripts/test --variants --workspace $(FEATURES)
	@$(STAGE) "tests, prost codec" scripts/test $(PROST) $(PROST_TESTS)
	@$(STAGE) "benches run once" cargo bench --profile dev --bench '*' $(FEATURES) -- --test
	@cluster/scripts/test-alerts
	@$(STAGE) "names in documents" scripts/doc-tests
	@$(STAGE) "documents" env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps $(FEATURES) --features openraft-0-10,raft-rocks/docs
	@$(STAGE) "contents of packages" scripts/check-packages
	@$(STAGE) "package" cargo package --package raft-rocks --package raft-storage-conformance --allow-dirty $(LOCKED)

book: ## Builds the book in target/book, and checks the links of all documents
	@scripts/setup book
	@$(STAGE) "book and links" scripts/book

openapi: setup ## Tests a server against its OpenAPI document with schemathesis (OPENAPI passes flags)
	@$(STAGE) "server" cargo build --workspace $(FEATURES) --bin raft-rocks-server --test shim
	@$(STAGE) "answers against the document" cluster/scripts/schemathesis $(OPENAPI)

fuzz: setup ## Runs each fuzz target for FUZZ_SECONDS (60); stops at the first finding
	@scripts/setup fuzz
	@scripts/fuzz $(FUZZ_SECONDS) $(FUZZ_TARGETS)

sim: setup ## Simulates clusters with faults: 10,000 seeds in memory (SIM="--seeds 100"), 50 on a RAM disk, CLUSTER_SEEDS of plain nodes
	@$(STAGE) "simulation" cargo run --release $(LOCKED) --package raft-rocks-sim -- $(or $(SIM),--seeds 10000)
	@$(STAGE) "simulation on the durable store" cargo run --release $(LOCKED) --package raft-rocks-sim -- --seeds 50 --durable /dev/shm
	@$(STAGE) "every kind of event occurs" env RAFT_ROCKS_SIM_SEEDS=1000 $(CAMPAIGN) --test seeds rules_of_raft
	@$(STAGE) "starts with fixed configurations" env RAFT_ROCKS_START_SEEDS=1000 $(CAMPAIGN) --test driver fixed_configurations -- --nocapture
	@$(STAGE) "plain clusters" env RAFT_ROCKS_CLUSTER_SEEDS=$(CLUSTER_SEEDS) $(CAMPAIGN) --test engine nodes_survive -- --nocapture
	@$(STAGE) "models of store and group commit" env RAFT_ROCKS_SCRIPTS=3000 RAFT_ROCKS_OPTION_ROUNDS=3 RAFT_ROCKS_SHUTTLE_SCHEDULES=10000 \
		$(CAMPAIGN) --test conformance --test group_commit_model

nemesis: nemesis-program ## Checks 200 histories of real clusters under faults (NEMESIS="--histories 20 --seed 7 --fault kill")
	@$(STAGE) "nemesis: clusters under faults" $(NEMESIS_PROGRAM) run $(NEMESIS)

sharded: nemesis-program ## Checks 50 histories of the sharded counter: 64 groups under faults and moves (SHARDED="--histories 5")
	@$(STAGE) "nemesis: hosts of many groups under faults" $(NEMESIS_PROGRAM) sharded $(SHARDED)

corruption: nemesis-program ## Corrupts files of one node of three, 10,000 times (CORRUPTION="--cases 300 --processes"), then checks IMPORT_SEEDS imports per source
	@$(STAGE) "corruption of one node of three" $(NEMESIS_PROGRAM) corruption $(or $(CORRUPTION),--cases 10000)
	@$(STAGE) "imports against a model" env RAFT_ROCKS_IMPORT_SEEDS=$(IMPORT_SEEDS) $(CAMPAIGN) --test import --test copies equals_the_model
	@$(STAGE) "the tool on corrupt stores" env RAFT_ROCKS_CTL_CASES=500 $(CAMPAIGN) --test corrupt

damage: CORRUPTION ?= $(DAMAGE)
damage: corruption

crash: setup ## Simulates power cuts, I/O errors, full disks and corrupt files (needs root); CRASH_ROUNDS scales it
	@$(STAGE) "fault harness" cargo run --package raft-rocks-crash -- --rounds $(CRASH_ROUNDS) $(CRASH)
	@$(if $(CRASH),,$(STAGE) "kills, a second disk and openraft" env RAFT_ROCKS_CRASH_ROUNDS=$$((2 * $(CRASH_ROUNDS))) \
		RAFT_ROCKS_CUT_ROUNDS=$$((($(CRASH_ROUNDS) + 3) / 4)) $(CAMPAIGN) --test faults --test crashes \
		-- crash:: crash_groups:: survive_with_logs_on_another_disk survive_a_)
	@$(if $(CRASH),,$(STAGE) "small disks" env RAFT_ROCKS_SPACE_SEEDS=$(SPACE_SEEDS) $(CAMPAIGN) --test faults -- disk_space:: --nocapture)
	@$(if $(CRASH),,$(STAGE) "crashes within a write" env RAFT_ROCKS_CRASH_STATES=$$((2 * $(CRASH_ROUNDS))) $(CAMPAIGN) \
		--test engine -- scenarios:: sync_marker:: wal_recycling::)

powercuts: setup ## Divides POWER_CUTS (1,000) among ext4, xfs and btrfs, with a control on each (needs root)
	@scripts/setup test
	@set -e; systems=($(FILE_SYSTEMS)); for system in $${systems[@]}; do \
		RAFT_ROCKS_CUT_FS=$$system $(STAGE) "power cuts on $$system" cargo run --package raft-rocks-crash -- --part "power cuts" --part control \
			--rounds $$((($(POWER_CUTS) - 1) / $${#systems[@]} + 1)) --seed $(SEED) --out $(CARGO_TARGET_DIR)/crash/$$system; done

soak: setup ## Writes 20 GiB to 256 changing groups and fails if resources grow (SOAK="--rounds 6")
	@$(STAGE) "soak" cargo run $(LOCKED) --package raft-rocks-bench -- soak $(SOAK)

bench: setup ## Compares the store with raft-engine, RocksDB and bare files; COMPARE passes flags (--quick)
	@$(STAGE) "comparison" cargo run --release $(LOCKED) --package raft-rocks-bench -- compare $(COMPARE)

clusterbench: setup ## Compares three nodes of raft-rocks-server with three of etcd; CLUSTER passes flags
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-server --package raft-rocks-cluster-bench
	@$(STAGE) "cluster benchmark" $(CARGO_TARGET_DIR)/release/raft-rocks-cluster-bench cluster --etcd "$$(scripts/setup bench)" $(CLUSTER)

large: setup ## Measures the memory for a snapshot of 1 GiB, and for a restart with 250 MiB of unapplied entries
	@$(STAGE) "large snapshot and log" cargo test --release $(LOCKED) --package raft-rocks-driver --test driver -- --ignored --nocapture --test-threads 1

microbench: setup ## Runs the criterion benches in the bench profile; BENCH names one of them
	@$(STAGE) "benches" cargo bench --bench '$(or $(BENCH),*)' $(FEATURES)

package: setup ## Packages the crate and builds it from the archive
	@$(STAGE) "package, built from its archive" cargo package --package raft-rocks --package raft-storage-conformance $(LOCKED)

manual: setup ## Writes man pages and shell completions of both programs to target/release/manual
	@$(STAGE) "man pages and completions" cargo run --release $(LOCKED) --package raft-rocks-ctl \
		--example manual -- $(CARGO_TARGET_DIR)/release/manual
	@gzip --best --force --no-name $(CARGO_TARGET_DIR)/release/manual/*.1

deb: manual ## Builds a Debian package of both programs in target/debian
	@scripts/setup deb
	@$(STAGE) "programs" cargo build --release $(LOCKED) --package raft-rocks-server --package raft-rocks-ctl
	@$(STAGE) "Debian package" cargo deb --no-build $(LOCKED) --package raft-rocks-server
