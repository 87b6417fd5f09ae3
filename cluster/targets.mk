# The targets of the cluster stack. The Makefile in the root of the repository includes this file.

.PHONY: clusternemesis-program clusterdemo clustersim clusternemesis clustercorruption
.PHONY: clusterlarge clusterprost clusterfuzz clusteropenapi clusterbench clustermanual

IMPORT_SEEDS ?= 300
# With the prefix `raft-rocks-ctl/`, the features would apply only to the dev-dependency of the tool on itself.
WHOLE_TOOL := --package raft-rocks-ctl --features cluster,raft-engine
CLUSTER_NEMESIS_PROGRAM := $(CARGO_TARGET_DIR)/debug/raft-rocks-nemesis

# A test among the targets makes cargo choose the features of `make test-rest`.
clusternemesis-program: setup
	@$(STAGE) "build" cargo build $(REST) --bin raft-rocks-nemesis --test shim

##@ Cluster stack

clusterdemo: clusternemesis-program ## Runs three servers under load with crashes, partitions and a joining node, and checks the history
	@$(STAGE) "demo: a cluster under load and kills" $(CLUSTER_NEMESIS_PROGRAM) demo $(DEMO)

clustersim: setup ## Simulates clusters with faults: 10,000 seeds in memory (SIM="--seeds 100"), and 50 on a RAM disk
	@$(STAGE) "simulation" cargo run --release $(LOCKED) --package raft-rocks-sim -- $(or $(SIM),--seeds 10000)
	@$(STAGE) "simulation on the durable store" cargo run --release $(LOCKED) --package raft-rocks-sim -- --seeds 50 --durable /dev/shm
	@$(STAGE) "every kind of event occurs" env RAFT_ROCKS_SIM_SEEDS=1000 $(CAMPAIGN) $(REST) --test seeds rules_of_raft
	@$(STAGE) "starts with fixed configurations" env RAFT_ROCKS_START_SEEDS=1000 $(CAMPAIGN) $(REST) --test driver fixed_configurations -- --nocapture

clusternemesis: clusternemesis-program ## Checks 200 histories of real clusters under faults (NEMESIS="--histories 20 --seed 7 --fault kill")
	@$(STAGE) "nemesis: clusters under faults" $(CLUSTER_NEMESIS_PROGRAM) run $(NEMESIS)

clustercorruption: clusternemesis-program ## Corrupts files of one node of three, 10,000 times (CORRUPTION="--cases 300 --processes"), then checks IMPORT_SEEDS imports per source
	@$(STAGE) "corruption of one node of three" $(CLUSTER_NEMESIS_PROGRAM) corruption $(or $(CORRUPTION),--cases 10000)
	@$(STAGE) "imports against a model" env RAFT_ROCKS_IMPORT_SEEDS=$(IMPORT_SEEDS) $(CAMPAIGN) $(REST) --test import --test copies equals_the_model
	@$(STAGE) "the tool on corrupt stores" env RAFT_ROCKS_CTL_CASES=500 $(CAMPAIGN) $(REST) --test corrupt

clusterlarge: setup ## Measures the memory for a snapshot of 1 GiB, and for a restart with 250 MiB of unapplied entries
	@$(STAGE) "large snapshot and log" cargo test --release $(LOCKED) --package raft-rocks-driver --test driver -- --ignored --nocapture --test-threads 1

clusterprost: setup ## Tests the driver, gRPC and the simulator with the prost codec of raft-rs
	@scripts/setup test
	@scripts/test $(ALL_PROST) --lib --test driver --test scripts --test cluster --test seeds

clusterfuzz: FUZZ_TARGETS := peer_frames resp transactions
clusterfuzz: fuzz ## Fuzzes packets, Redis requests and transactions for FUZZ_SECONDS (60) each

clusteropenapi: setup ## Tests a server against its OpenAPI document with schemathesis (OPENAPI passes flags)
	@$(STAGE) "server" cargo build $(REST) --bin raft-rocks-server --test shim
	@$(STAGE) "answers against the document" cluster/scripts/schemathesis $(OPENAPI)

clusterbench: setup ## Compares three nodes of raft-rocks-server with three of etcd; CLUSTER passes flags
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-server --package raft-rocks-cluster-bench
	@$(STAGE) "cluster benchmark" $(CARGO_TARGET_DIR)/release/raft-rocks-cluster-bench cluster --etcd "$$(scripts/setup bench)" $(CLUSTER)

clustermanual: setup ## Writes man pages and shell completions of both programs to target/release/manual
	@$(STAGE) "man pages and completions" cargo run --release $(LOCKED) $(WHOLE_TOOL) \
		--example manual -- $(CARGO_TARGET_DIR)/release/manual
	@gzip --best --force --no-name $(CARGO_TARGET_DIR)/release/manual/*.1
