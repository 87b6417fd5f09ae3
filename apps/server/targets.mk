# The targets of the server. The Makefile in the root of the repository includes this file.

.PHONY: server-fuzz server-bench kubernetes

##@ Server

server-fuzz: FUZZ_TARGETS := resp
server-fuzz: fuzz ## Fuzzes the parser of Redis requests for FUZZ_SECONDS (60)

server-bench: setup ## Compares three nodes of raft-rocks-server with three of etcd; CLUSTER passes flags
	@$(STAGE) "build" cargo build --release $(LOCKED) --package raft-rocks-server --package raft-rocks-server-bench
	@$(STAGE) "cluster benchmark" $(CARGO_TARGET_DIR)/release/raft-rocks-server-bench --etcd "$$(scripts/setup bench)" $(CLUSTER)

kubernetes: setup ## Runs deploy/kubernetes and the runbook under load, against a real API server and its controllers (needs root)
	@$(STAGE) "build" cargo build $(REST) --test kubernetes --bin raft-rocks-ctl
	@programs=$$(scripts/setup kubernetes) && KUBERNETES_PROGRAMS=$$programs $(STAGE) "runbook" \
		unshare --net --mount cargo test --offline $(REST) --test kubernetes -- --ignored --nocapture
