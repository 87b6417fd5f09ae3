# Run with scripts/test-alerts.
rule_files: [alerts.yml]

tests:
  - name: short disturbances fire no alert
    interval: 1m
    input_series:
      - { series: 'up{job="raft-rocks", instance="a"}', values: 1x10 0x3 1x30 }
      - { series: 'up{job="raft-rocks", instance="b"}', values: 1x10 0 1x34 }
      - { series: 'up{job="raft-rocks", instance="c"}', values: 1x45 }
      - { series: 'up{job="other", instance="d"}', values: 0x45 }
      - { series: 'raft_rocks_grpc_without_leader{job="raft-rocks", instance="a"}', values: 0x10 1 0x34 }
      - { series: 'raft_rocks_grpc_member_lag_entries{job="raft-rocks", instance="a", member="2"}', values: 0x10 5000x10 7x24 }
      - { series: 'raft_rocks_grpc_proposal_seconds_count{job="raft-rocks", instance="a", kind="failed"}', values: 0x10 9x35 }
      - { series: 'raft_rocks_grpc_disk_wait_seconds{job="raft-rocks", instance="a"}', values: 0x10 3 0x34 }
      - { series: 'raft_rocks_grpc_members_awaiting_snapshot{job="raft-rocks", instance="a"}', values: 0x10 2 0x34 }
      - { series: 'raft_rocks_grpc_state_too_large{job="raft-rocks", instance="a"}', values: 0x10 1 0x34 }
      - { series: 'raft_rocks_grpc_disk_full{job="raft-rocks", instance="a"}', values: 0x10 1 0x34 }
      - { series: 'raft_rocks_sync_seconds_bucket{job="raft-rocks", instance="a", le="0.001"}', values: 0+99x10 990x2 1089+99x31 }
      - { series: 'raft_rocks_sync_seconds_bucket{job="raft-rocks", instance="a", le="1"}', values: 0+99x45 }
      - { series: 'raft_rocks_sync_seconds_bucket{job="raft-rocks", instance="a", le="+Inf"}', values: 0+99x45 }
      - { series: 'raft_rocks_grpc_disk_free_bytes{job="raft-rocks", instance="a"}', values: 8e9x10 9e8 8e9x34 }
      - { series: 'raft_rocks_grpc_data_bytes{job="raft-rocks", instance="a"}', values: 5e9x10 9e9x5 5e9x30 }
      - { series: 'raft_rocks_grpc_store_corrupt{job="raft-rocks", instance="a"}', values: 0x10 1x2 0x33 }
      - { series: 'raft_rocks_grpc_differing_members{job="raft-rocks", instance="a"}', values: 0x10 1x9 0x26 }
      - { series: 'raft_rocks_grpc_proposal_seconds_count{job="raft-rocks", instance="a", kind="applied"}', values: 0+99x45 }
      - { series: 'raft_rocks_node_role{job="raft-rocks", instance="a"}', values: 5x45 }
      - { series: 'raft_rocks_node_role{job="raft-rocks", instance="b"}', values: 3x10 0x2 3x31 }
      - { series: 'raft_rocks_node_role{job="raft-rocks", instance="c"}', values: _x3 3x42 }
      - { series: 'raft_rocks_grpc_certificate_expiry_timestamp_seconds{job="raft-rocks", instance="a"}', values: 6e5x5 9e6x39 }
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing"}[45m])
        eval_time: 45m
        exp_samples: []

  - name: lasting problems fire their alerts
    interval: 1m
    input_series:
      - { series: 'up{job="raft-rocks", instance="a"}', values: 1x20 }
      - { series: 'up{job="raft-rocks", instance="b"}', values: 0x20 }
      - { series: 'raft_rocks_grpc_without_leader{job="raft-rocks", instance="a"}', values: 1x20 }
      # The NaN of a former leader must not hide the value of the current one.
      - { series: 'raft_rocks_grpc_member_lag_entries{job="raft-rocks", instance="0", member="2"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_member_lag_entries{job="raft-rocks", instance="a", member="2"}', values: 1001x20 }
      - { series: 'raft_rocks_grpc_proposal_seconds_count{job="raft-rocks", instance="a", kind="failed"}', values: 0+1x20 }
      - { series: 'raft_rocks_grpc_disk_wait_seconds{job="raft-rocks", instance="a"}', values: 1+60x20 }
      - { series: 'raft_rocks_grpc_members_awaiting_snapshot{job="raft-rocks", instance="a"}', values: 1x20 }
      - { series: 'raft_rocks_grpc_state_too_large{job="raft-rocks", instance="a"}', values: 1x20 }
      - { series: 'raft_rocks_grpc_disk_full{job="raft-rocks", instance="a"}', values: 1x20 }
      - { series: 'raft_rocks_sync_seconds_bucket{job="raft-rocks", instance="a", le="0.25"}', values: 0+90x20 }
      - { series: 'raft_rocks_sync_seconds_bucket{job="raft-rocks", instance="a", le="0.5"}', values: 0+99x20 }
      - { series: 'raft_rocks_sync_seconds_bucket{job="raft-rocks", instance="a", le="+Inf"}', values: 0+99x20 }
      - { series: 'raft_rocks_grpc_disk_free_bytes{job="raft-rocks", instance="a"}', values: 9e8x20 }
      - { series: 'raft_rocks_grpc_data_bytes{job="raft-rocks", instance="a"}', values: 1e9x20 }
      - { series: 'raft_rocks_grpc_store_corrupt{job="raft-rocks", instance="a"}', values: 1x16 stale 1x2 }
      - { series: 'raft_rocks_grpc_differing_members{job="raft-rocks", instance="a"}', values: 1x20 }
      - { series: 'raft_rocks_node_role{job="raft-rocks", instance="a"}', values: 4x20 }
      - { series: 'raft_rocks_grpc_certificate_expiry_timestamp_seconds{job="raft-rocks", instance="a"}', values: 6e5x20 }
    promql_expr_test:
      - expr: group by (alertname, instance, member) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="RaftRocksNoMajority"}', value: 1 }
          - { labels: '{alertname="RaftRocksNoLeader", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksNodeDown", instance="b"}', value: 1 }
          - { labels: '{alertname="RaftRocksNodeLags", member="2"}', value: 1 }
          - { labels: '{alertname="RaftRocksWritesFail", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksDiskStalled", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksSnapshotsFail", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksStateTooLarge", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksDiskSlow", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksDiskSpaceLow", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksDiskAlmostFull", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksDiskFull", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksStoreCorrupt", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksNodesDiffer", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksCertificateExpires", instance="a"}', value: 1 }

  # The node of a has stopped, that of b has never joined, and c runs a new node after a stop.
  - name: processes without a running node fire only that alert
    interval: 1m
    input_series:
      - { series: 'up{job="raft-rocks", instance="a"}', values: 1x20 }
      - { series: 'up{job="raft-rocks", instance="b"}', values: 1x20 }
      - { series: 'up{job="raft-rocks", instance="c"}', values: 1x20 }
      - { series: 'raft_rocks_node_role{job="raft-rocks", instance="a"}', values: 0x20 }
      - { series: 'raft_rocks_node_role{job="raft-rocks", instance="c", node="3"}', values: 0x20 }
      - { series: 'raft_rocks_node_role{job="raft-rocks", instance="c", node="4"}', values: 5x20 }
      - { series: 'raft_rocks_grpc_without_leader{job="raft-rocks", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_member_lag_entries{job="raft-rocks", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_members_awaiting_snapshot{job="raft-rocks", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_store_corrupt{job="raft-rocks", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_disk_free_bytes{job="raft-rocks", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_data_bytes{job="raft-rocks", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_certificate_expiry_timestamp_seconds{job="raft-rocks", instance="a"}', values: NaN+0x20 }
    promql_expr_test:
      - expr: group by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="RaftRocksNodeNotRunning", instance="a"}', value: 1 }
          - { labels: '{alertname="RaftRocksNodeNotRunning", instance="b"}', value: 1 }

  # The first job has lost two of five pods without a removal, and its former leader reports NaN.
  - name: only a cluster of three or more needs a spare voter
    interval: 1m
    input_series:
      - { series: 'raft_rocks_grpc_spare_voters{job="raft-rocks-shrunk", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_voters{job="raft-rocks-shrunk", instance="a"}', values: NaN+0x20 }
      - { series: 'raft_rocks_grpc_spare_voters{job="raft-rocks-shrunk", instance="b"}', values: 0x20 }
      - { series: 'raft_rocks_grpc_voters{job="raft-rocks-shrunk", instance="b"}', values: 5x20 }
      - { series: 'raft_rocks_grpc_spare_voters{job="raft-rocks-pair", instance="c"}', values: 0x20 }
      - { series: 'raft_rocks_grpc_voters{job="raft-rocks-pair", instance="c"}', values: 2x20 }
      - { series: 'raft_rocks_grpc_spare_voters{job="raft-rocks-restart", instance="d"}', values: 1x5 0x3 1x11 }
      - { series: 'raft_rocks_grpc_voters{job="raft-rocks-restart", instance="d"}', values: 3x20 }
    promql_expr_test:
      - expr: group by (alertname, job) (max_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="RaftRocksNoSpareVoter", job="raft-rocks-shrunk"}', value: 1 }
