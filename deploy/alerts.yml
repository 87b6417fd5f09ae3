# Prometheus alerts for any service on raft-rocks-grpc; see docs/store/metrics.md.
# Each cluster is a scrape job whose name begins with raft-rocks. Test: scripts/test-alerts
groups:
  - name: raft-rocks
    rules:
      - alert: RaftRocksNoMajority
        expr: avg by (job) (up{job=~"raft-rocks.*"}) <= 0.5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: no majority of the nodes responds, so the cluster serves no requests"
          description: Start the nodes that are down. A forced cluster loses writes, so it is only for a majority that is lost for good.
          runbook: docs/cluster/runbook.md#no-leader

      - alert: RaftRocksNoLeader
        expr: raft_rocks_grpc_without_leader > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the node knows no leader and serves no requests"
          description: Check whether the other members run and whether this node reaches their peer addresses.
          runbook: docs/cluster/runbook.md#no-leader

      - alert: RaftRocksNoSpareVoter
        expr: max by (job) (raft_rocks_grpc_spare_voters) == 0 and max by (job) (raft_rocks_grpc_voters) >= 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the loss of one more voter would stop the cluster"
          description: Stop no node. raft-rocks-ctl ok-to-stop names the members that are missing, behind or full.
          runbook: docs/cluster/runbook.md#no-spare-voter

      - alert: RaftRocksNodeDown
        expr: up{job=~"raft-rocks.*"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the node does not respond"
          description: Read its log, and start it again. Stop no other node meanwhile.
          runbook: docs/cluster/runbook.md#node-down

      - alert: RaftRocksNodeNotRunning
        # A node has no role before it joins, and the role 0 after its stop.
        expr: up{job=~"raft-rocks.*"} == 1 unless on (job, instance) raft_rocks_node_role > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the process responds, but its node has stopped or waits for a cluster"
          description: Read its log, which has the cause of the stop or says what the node waits for.
          runbook: docs/cluster/runbook.md#node-down

      - alert: RaftRocksNodeLags
        expr: max by (job, member) (raft_rocks_grpc_member_lag_entries) > 1000
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the member with the Raft id {{ $labels.member }} is {{ $value }} entries behind the leader"
          description: Check whether the node runs, and whether its disk and its network are fast enough.
          runbook: docs/cluster/runbook.md#slow-node

      - alert: RaftRocksWritesFail
        expr: rate(raft_rocks_grpc_proposal_seconds_count{kind="failed"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: proposals fail or have unknown outcomes"
          description: Look for changes of the leader and for slow disks on the dashboard.
          runbook: docs/cluster/runbook.md#slow-node

      - alert: RaftRocksDiskStalled
        expr: raft_rocks_grpc_disk_wait_seconds >= 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the node has been waiting for its disk or its state machine for {{ $value }} s"
          description: Read the kernel log and check the disk. Also look for long queries and restores.
          runbook: docs/cluster/runbook.md#slow-node

      - alert: RaftRocksSnapshotsFail
        expr: max_over_time(raft_rocks_grpc_members_awaiting_snapshot[2m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} members keep waiting for a snapshot"
          description: Read the node's log. Sender and receiver each need free space for a copy of the data.
          runbook: docs/cluster/runbook.md#full-disk

      - alert: RaftRocksStateTooLarge
        expr: raft_rocks_grpc_state_too_large > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the data is almost too large for a snapshot"
          description: Enlarge the disks or delete rows. Sender and receiver each need free space for a copy of the data.
          runbook: docs/cluster/runbook.md#full-disk

      - alert: RaftRocksDiskSlow
        expr: histogram_quantile(0.99, rate(raft_rocks_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: syncs of the disk take up to {{ $value }} s"
          description: Find other programs that use the disk, or use a faster one. Long syncs cause elections.
          runbook: docs/cluster/runbook.md#slow-node

      - alert: RaftRocksDiskSpaceLow
        expr: raft_rocks_grpc_disk_free_bytes < raft_rocks_grpc_data_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value | humanize1024 }}B are free, less than the data takes"
          description: Use a larger disk. Compactions and snapshots of the leader need as much space as the data.
          runbook: docs/cluster/runbook.md#full-disk

      - alert: RaftRocksDiskAlmostFull
        expr: raft_rocks_grpc_disk_free_bytes < 1e9 or raft_rocks_grpc_wal_disk_free_bytes < 2e8
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value | humanize1024 }}B are free"
          description: Free space now. A node with a full disk refuses proposals.
          runbook: docs/cluster/runbook.md#full-disk

      - alert: RaftRocksDiskFull
        expr: raft_rocks_grpc_disk_full > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the disk is too full for proposals, although the log is compacted"
          description: Free space or enlarge the disk. The node then continues without a restart.
          runbook: docs/cluster/runbook.md#full-disk

      - alert: RaftRocksStoreCorrupt
        # The range bridges the restarts of a node that keeps stopping on the corrupt data.
        expr: max_over_time(raft_rocks_grpc_store_corrupt[2m]) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the store is corrupt"
          description: Check its disk. Replace its store only after raft-rocks-ctl ok-to-stop has succeeded for this node.
          runbook: docs/cluster/runbook.md#corrupt-store

      - alert: RaftRocksNodesDiffer
        expr: raft_rocks_grpc_differing_members > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} other members have another state"
          description: Find the wrong node by its data. Replace its store only after raft-rocks-ctl ok-to-stop has succeeded for it.
          runbook: docs/cluster/runbook.md#nodes-differ

      - alert: RaftRocksCertificateExpires
        # Lower the limit if certificates are valid for less than a month.
        expr: raft_rocks_grpc_certificate_expiry_timestamp_seconds - time() < 7 * 24 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the certificate has {{ $value | humanizeDuration }} left"
          description: Renew the certificate. Open connections outlast it, but new ones fail.
          runbook: docs/cluster/runbook.md#certificate
