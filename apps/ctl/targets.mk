# The targets of the tool. The Makefile in the root of the repository includes this file.

.PHONY: ctl-campaigns ctl-manual

IMPORT_SEEDS ?= 300
# With the prefix `raft-rocks-ctl/`, the features would apply only to the dev-dependency of the tool on itself.
WHOLE_TOOL := --package raft-rocks-ctl --features raft-engine

##@ Tool

ctl-campaigns: setup ## Checks IMPORT_SEEDS (300) imports per source against a model, and the tool on randomly corrupted stores
	@$(STAGE) "imports against a model" env RAFT_ROCKS_IMPORT_SEEDS=$(IMPORT_SEEDS) $(CAMPAIGN) $(REST) --test import --test copies equals_the_model
	@$(STAGE) "the tool on corrupt stores" env RAFT_ROCKS_CTL_CASES=500 $(CAMPAIGN) $(REST) --test corrupt

ctl-manual: setup ## Writes the man pages and shell completions of raft-rocks-ctl to target/release/manual
	@$(STAGE) "man pages and completions" cargo run --release $(LOCKED) $(WHOLE_TOOL) \
		--example manual -- $(CARGO_TARGET_DIR)/release/manual
	@gzip --best --force --no-name $(CARGO_TARGET_DIR)/release/manual/*.1
