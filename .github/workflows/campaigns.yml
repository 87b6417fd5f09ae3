# The long runs, with new seeds. Checked with actionlint; it has not run on a host yet.
name: Campaigns

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        command:
          - make crash CRASH_ROUNDS=1000
          - make openraftcrash CRASH_ROUNDS=1000
          - make models
          - make nemesis NEMESIS="--minutes 45"
          - make ctl-campaigns
          - make powercuts
          - make soak
          - make soak SOAK=--only-logs
          - make fuzz FUZZ_SECONDS=600
          - make server-fuzz FUZZ_SECONDS=600
          - scripts/check-targets
          - scripts/newest-dependencies
    steps:
      - uses: actions/checkout@v4
      # Restores the cache of ci.yml. One cache per campaign would evict it.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          cache-directories: ~/.cache/raft-rocks
          save-if: false
      - run: .ci/hosted scripts/setup
      - run: .ci/hosted scripts/setup test
      - run: .ci/hosted ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: campaign-${{ strategy.job-index }}
          path: |
            fuzz/artifacts
            target/crash
            target/nemesis
            target/tmp

  deny:
    name: cargo deny
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --workspace --all-features
