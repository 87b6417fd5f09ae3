# The targets of the server. The Makefile in the root of the repository includes this file.

.PHONY: server-nemesis-program server-demo server-nemesis server-corruption
.PHONY: server-fuzz server-openapi server-bench server-manual

IMPORT_SEEDS ?= 300
# With the prefix `raft-rocks-ctl/`, the features would apply only to the dev-dependency of the tool on itself.
WHOLE_TOOL := --package raft-rocks-ctl --features cluster,raft-engine
SERVER_NEMESIS_PROGRAM := $(CARGO_TARGET_DIR)/debug/raft-rocks-nemesis

# A test among the targets makes cargo choose the features of `make test-rest`.
server-nemesis-program: setup
	@$(STAGE) "build" cargo build $(REST) --bin raft-rocks-nemesis --test shim

##@ Server

server-demo: server-nemesis-program ## Runs three servers under load with crashes, partitions and a joining node, and checks the history
	@$(STAGE) "demo: a cluster under load and kills" $(SERVER_NEMESIS_PROGRAM) demo $(DEMO)

server-nemesis: server-nemesis-program ## Checks 200 histories of real clusters under faults (NEMESIS="--histories 20 --seed 7 --fault kill")
	@$(STAGE) "nemesis: clusters under faults" $(SERVER_NEMESIS_PROGRAM) run $(NEMESIS)

server-corruption: server-nemesis-program ## Corrupts files of one node of three, 10,000 times (CORRUPTION="--cases 300 --processes"), then checks IMPORT_SEEDS imports per source
	@$(STAGE) "corruption of one node of three" $(SERVER_NEMESIS_PROGRAM) corruption $(or $(CORRUPTION),--cases 10000)
	@$(STAGE) "imports against a model" env RAFT_ROCKS_IMPORT_SEEDS=$(IMPORT_SEEDS) $(CAMPAIGN) $(REST) --test import --test copies equals_the_model
	@$(STAGE) "the tool on corrupt stores" env RAFT_ROCKS_CTL_CASES=500 $(CAMPAIGN) $(REST) --test corrupt

server-fuzz: FUZZ_TARGETS := resp transactions
server-fuzz: fuzz ## Fuzzes Redis requests and transactions for FUZZ_SECONDS (60) each

server-openapi: setup ## Tests a server against its OpenAPI document with schemathesis (OPENAPI passes flags)
	@$(STAGE) "server" cargo build $(REST) --bin raft-rocks-server --test shim
	@$(STAGE) "answers against the document" apps/server/scripts/schemathesis $(OPENAPI)

server-bench: setup ## Compares three nodes of raft-rocks-server with three of etcd; CLUSTER passes flags
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-server --package raft-rocks-server-bench
	@$(STAGE) "cluster benchmark" $(CARGO_TARGET_DIR)/release/raft-rocks-server-bench --etcd "$$(scripts/setup bench)" $(CLUSTER)

server-manual: setup ## Writes man pages and shell completions of both programs to target/release/manual
	@$(STAGE) "man pages and completions" cargo run --release $(LOCKED) $(WHOLE_TOOL) \
		--example manual -- $(CARGO_TARGET_DIR)/release/manual
	@gzip --best --force --no-name $(CARGO_TARGET_DIR)/release/manual/*.1
