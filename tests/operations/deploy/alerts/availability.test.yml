# What fires and, beside it, what is nearly so and must stay silent. `ALERTS` holds every alert of the file, so each
# check also says that no other alert fires.
rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 10s
tests:
  # ── Leaderless: 30 s ──
  - name: a partition without a leader
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      # Counted at the controller alone; the others say 0.
      - series: timberline_partitions{state="leaderless", cluster="c", instance="b1"}
        values: 0x5 2x20
      - series: timberline_partitions{state="leaderless", cluster="c", instance="b2"}
        values: 0x30
      - series: timberline_partitions{state="led", cluster="c", instance="b2"}
        values: 9x30
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 80s # it began at 60 s
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90s
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineLeaderless", alertstate="firing", severity="critical", cluster="c"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineLeaderless
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: '2 partitions have no leader'
              description: >-
                2 partitions in cluster "c" have had no leader for 30 s and cannot be read or written. A majority of their
                replicas is unavailable.
              runbook_url: docs/runbook/Leaderless.md
  - name: an election that takes long, again and again, is over each time
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_partitions{state="leaderless", cluster="c", instance="b1"}
        values: 5 5 5 0 5 5 5 0 5 5 5 0 5 5 5 0 5 5 5 0
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 60s, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 180s, exp_samples: []}
  - name: one of two clusters
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_partitions{state="leaderless", cluster="well", instance="b1"}
        values: 0x30
      - series: timberline_partitions{state="leaderless", cluster="sick", instance="b2"}
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 60s
        exp_samples:
          - {labels: '{alertname="TimberlineLeaderless", cluster="sick"}', value: 1}

  # ── NoController: 30 s ──
  - name: nobody leads the metadata
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_active_controller{cluster="c", instance="b1"}
        values: 1x5 0x20
      - series: timberline_active_controller{cluster="c", instance="b2"}
        values: 0x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 80s, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90s
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineNoController", alertstate="firing", severity="critical", cluster="c"}', value: 1}
  - name: the controller moves, and a scrape in between sees none
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_active_controller{cluster="c", instance="b1"}
        values: 1x5 0x20
      - series: timberline_active_controller{cluster="c", instance="b2"}
        values: 0x7 1x20
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 80s, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 120s, exp_samples: []}

  # ── UnderQuorum: 1 m ──
  - name: a leader without a majority
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_partitions{state="under_quorum", cluster="c", instance="b1"}
        values: 0x5 1x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 110s, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 120s
        exp_samples: [{labels: '{alertname="TimberlineUnderQuorum"}', value: 1}]
  - name: right after an election a list of those in sync names the leader alone for a moment
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_partitions{state="under_quorum", cluster="c", instance="b1"}
        values: 3x4 0x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 60s, exp_samples: []}

  # ── NotWritable: at once ──
  - name: a sync failed
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_writable{cluster="c", instance="b1"}
        values: 1x30
      - series: timberline_writable{cluster="c", instance="b2"}
        values: 1x5 0x20
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 50s, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 60s
        exp_samples: [{labels: '{alertname="TimberlineNotWritable", instance="b2"}', value: 1}]

  # ── BrokerDown: 1 m ──
  - name: a broker does not answer
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: up{job="timberline", instance="b2"}
        values: 1x5 0x30
      - series: up{job="node", instance="b3"} # not ours
        values: 0x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 110s, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 120s
        exp_samples: [{labels: '{alertname="TimberlineBrokerDown", instance="b2"}', value: 1}]
  - name: a restart takes less than a minute
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x5 0x4 1x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 100s, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 3m, exp_samples: []}

  # ── BrokerMissing: 2 m ──
  - name: a pod is gone, and with it the target
    interval: 10s
    input_series:
      - series: up{job="timberline", cluster="c", instance="b1"}
        values: 1x60
      - series: up{job="timberline", cluster="c", instance="b3"}
        values: 1x5 stale
      - series: up{job="node", cluster="c", instance="b3"} # not ours
        values: 0x60
      - series: timberline_cluster_brokers{cluster="c", instance="b1"}
        values: 3x60
      - series: timberline_cluster_brokers_live{cluster="c", instance="b1"}
        values: 3x5 2x50
      - series: timberline_cluster_brokers{cluster="well", instance="b1"}
        values: 3x60
      - series: timberline_cluster_brokers_live{cluster="well", instance="b1"}
        values: 3x60
      - series: timberline_cluster_brokers_live{cluster="well", instance="b2"} # cut off itself
        values: 1x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 170s, exp_samples: []}
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 180s
        exp_samples: [{labels: '{alertname="TimberlineBrokerMissing", cluster="c"}', value: 1}]
  - name: a target that does not answer is told once
    interval: 10s
    input_series:
      - series: up{job="timberline", cluster="c", instance="b1"}
        values: 1x60
      - series: up{job="timberline", cluster="c", instance="b2"}
        values: 0x60
      - series: timberline_cluster_brokers{cluster="c", instance="b1"}
        values: 2x60
      - series: timberline_cluster_brokers_live{cluster="c", instance="b1"}
        values: 1x60
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="TimberlineBrokerDown"}', value: 1}]

  # ── NoTargets: 5 m ──
  - name: no broker is watched
    interval: 10s
    input_series:
      - series: up{job="timberlien", instance="b1"} # misspelt
        values: 1x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 290s, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="TimberlineNoTargets"}', value: 1}]
  - name: brokers that are down are targets
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 0x60
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="TimberlineBrokerDown"}', value: 1}]

  # ── ElectionStorm: in each two minutes of ten ──
  - name: one partition of many that loses its leader each minute
    interval: 15s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x100
      - series: timberline_raft_elections_total{reason="timeout", cluster="c", instance="b1"}
        values: 0x3 1x3 2x3 3x3 4x3 5x3 6x3 7x3 8x3 9x3 10x3 11x3 12x3 13x3 14x3 15x3 16x3 17x3
      - series: timberline_raft_elections_total{reason="startup", cluster="c", instance="b1"}
        values: 1000x100
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="TimberlineElectionStorm", cluster="c"}', value: 1}]
  - name: a broker of a thousand partitions dies, and ten minutes of planned moves
    interval: 15s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x100
      - series: timberline_raft_elections_total{reason="connection_lost", cluster="c", instance="b1"}
        values: 0x10 1000x90
      - series: timberline_raft_elections_total{reason="timeout", cluster="c", instance="b1"}
        values: 0x10 20x90
      - series: timberline_raft_elections_total{reason="transfer", cluster="c", instance="b1"}
        values: 0+10x100
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 13m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
  - name: one partition rejects writes, first briefly and then permanently
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x40
      - series: timberline_partitions_rejecting_writes{job="timberline", cluster="c", instance="b1"}
        values: 0x5 1 0x5 1x20
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 7m, exp_samples: []}
    alert_rule_test:
      - alertname: TimberlineWritesRejected
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: '1 partitions reject writes because disks are full'
              description: Producers to these partitions get STORAGE_FULL until space is freed. Reads and group commits continue.
              runbook_url: docs/runbook/WritesRejected.md
