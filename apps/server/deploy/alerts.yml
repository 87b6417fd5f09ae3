# Prometheus alerts for raft-rocks-server. Each cluster is a scrape job whose name begins with raft-rocks.
# Test: promtool test rules apps/server/deploy/alerts_test.yml
groups:
  - name: raft-rocks
    rules:
      - alert: RaftRocksNoMajority
        expr: avg by (job) (up{job=~"raft-rocks.*"}) <= 0.5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: no majority of the nodes responds, so the cluster serves no requests"
          description: Start the nodes. If a majority is lost permanently, use a remaining node or a backup.
          runbook: apps/server/docs/operations.md#cluster-backups

      - alert: RaftRocksNoLeader
        expr: raft_rocks_server_without_leader > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the node knows no leader and serves no requests"
          description: Check whether the other members run and whether this node reaches their peer addresses.
          runbook: apps/server/docs/operations.md#startup-errors

      - alert: RaftRocksNodeDown
        expr: up{job=~"raft-rocks.*"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the node does not respond"
          description: Read its log with journalctl -u raft-rocks-server. Replace the node if it cannot return.
          runbook: apps/server/docs/operations.md#node-replacement

      - alert: RaftRocksNodeLags
        expr: max by (job, peer) (raft_rocks_server_peer_lag_entries) > 1000
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: node {{ $labels.peer }} is {{ $value }} entries behind the leader"
          description: Check whether the node runs, and whether its disk and its network are fast enough.
          runbook: apps/server/docs/operations.md#sizing

      - alert: RaftRocksWritesFail
        expr: rate(raft_rocks_server_proposals_failed_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: writes of clients fail or have unknown outcomes"
          description: Look for changes of the leader and for slow disks on the dashboard or the status page.
          runbook: apps/server/docs/operations.md#administration

      - alert: RaftRocksDiskStalled
        expr: raft_rocks_server_disk_stall_seconds >= 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a write has been waiting for the disk for {{ $value }} s"
          description: Read the kernel log and check the disk. The node continues when the disk does.
          runbook: apps/server/docs/operations.md#hanging-disks

      - alert: RaftRocksSnapshotsFail
        expr: max_over_time(raft_rocks_server_peers_awaiting_snapshot[2m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} members keep waiting for a snapshot"
          description: Read the node's log. Sender and receiver each need free space for a copy of the data.
          runbook: apps/server/docs/operations.md#administration

      - alert: RaftRocksStateTooLarge
        expr: raft_rocks_server_state_too_large > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the data is almost too large for a snapshot"
          description: Enlarge the disks or delete keys. Sender and receiver each need free space for a copy of the data.
          runbook: apps/server/docs/operations.md#administration

      - alert: RaftRocksDiskSlow
        expr: histogram_quantile(0.99, rate(raft_rocks_server_wal_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: syncs of the disk take up to {{ $value }} s"
          description: Find other programs that use the disk, or use a faster one. Long syncs cause elections.
          runbook: apps/server/docs/operations.md#sizing

      - alert: RaftRocksDiskSpaceLow
        expr: raft_rocks_server_disk_free_bytes < raft_rocks_server_data_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value | humanize1024 }}B are free, less than the data takes"
          description: Use a larger disk. Compactions and snapshots of the leader need as much space as the data.
          runbook: apps/server/docs/operations.md#sizing

      - alert: RaftRocksDiskAlmostFull
        expr: raft_rocks_server_disk_free_bytes < 1e9 or raft_rocks_server_wal_disk_free_bytes < 2e8
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value | humanize1024 }}B are free"
          description: Free space now. A node with a full disk stores no changes.
          runbook: apps/server/docs/operations.md#full-disks

      - alert: RaftRocksDiskFull
        expr: raft_rocks_server_disk_full > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the disk is too full for changes, although the log is compacted"
          description: Free space or enlarge the disk. The node then continues without a restart.
          runbook: apps/server/docs/operations.md#full-disks

      - alert: RaftRocksStoreCorrupt
        # The node exits on corruption, and reports it after each restart.
        expr: max_over_time(raft_rocks_server_store_corrupt[2m]) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the node has exited on corruption, and runs on the same store again"
          description: Check its disk. If the others have a leader, stop the node, move its directory aside and start it again.
          runbook: apps/server/docs/operations.md#corrupt-and-lost-disks

      - alert: RaftRocksNodesDiffer
        expr: raft_rocks_server_differing_members > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} other members have another state"
          description: Find the wrong node by its data, stop it, move its directory aside and start it again.
          runbook: apps/server/docs/operations.md#corrupt-and-lost-disks

      - alert: RaftRocksClockWrong
        expr: raft_rocks_server_clock_ahead_seconds != 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the clock is {{ $value }} s ahead of the other members"
          description: Correct the clock with NTP. A restart is not necessary.
          runbook: apps/server/docs/operations.md#clocks

      - alert: RaftRocksClocksDisagree
        expr: raft_rocks_server_clocks_disagree != 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: no majority of the members agrees on the time"
          description: Correct the clocks of all nodes with NTP. Until then, keys may expire early or late.
          runbook: apps/server/docs/operations.md#clocks
