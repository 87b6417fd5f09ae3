# The targets of the server. The Makefile in the root of the repository includes this file.

.PHONY: server-fuzz server-bench kubernetes upgrade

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

# The server of the release is built as an example, which gives it another name and the features of the tests.
# The copy has another version than its Cargo.lock, so that build cannot be locked.
upgrade: setup ## Upgrades a cluster of the last release, built from the history, node by node under load
	@tree=$$(scripts/last-release) && \
		mkdir -p "$$tree/apps/server/examples" && cp "$$tree"/apps/server/{src/main.rs,examples/server-release.rs} && \
		$(STAGE) "build of the release" cargo build --manifest-path "$$tree/Cargo.toml" --target-dir $(CARGO_TARGET_DIR) \
			$(filter-out --locked,$(REST)) --example server-release
	@RELEASE_SERVER=$$(realpath $(CARGO_TARGET_DIR)/debug/examples/server-release) $(STAGE) "rolling upgrade" \
		cargo test $(REST) --test server -- --ignored --nocapture --test-threads 1 upgrade::
