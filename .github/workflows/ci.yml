# Checked with actionlint; it has not run on a host yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          # The prebuilt RocksDB and the tools of scripts/setup.
          cache-directories: ~/.cache/raft-rocks
          # The caches of pull requests would evict that of main, which all of them can read.
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/hosted .ci/run
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: test-results
          path: |
            target/nextest/default/junit.xml
            target/tmp
