# Example routing by severity. Replace the receivers with your own.
route:
  receiver: morning
  group_by: [cluster, alertname]
  group_wait: 30s
  group_interval: 5m
  repeat_interval: 12h
  routes:
    - matchers: ['severity="critical"']
      receiver: pager
      group_wait: 0s
      repeat_interval: 1h
inhibit_rules:
  # Suppress alerts that are consequences of unavailable partitions.
  - source_matchers: ['alertname=~"TimberlineLeaderless|TimberlineNoController|TimberlineUnderQuorum"']
    target_matchers: ['alertname=~"TimberlineUnderReplicated|TimberlineRackNotSurvivable|TimberlineRequestErrors|TimberlineProduceP99|TimberlineCanaryFails"']
    equal: [cluster]
  - source_matchers: ['alertname=~"TimberlineBrokerDown|TimberlineBrokerMissing"']
    target_matchers: ['alertname=~"TimberlineUnderReplicated|TimberlineRackNotSurvivable"']
    equal: [cluster]
  # A broker cannot upload while the remote store is unavailable.
  - source_matchers: ['alertname="TimberlineTierUnavailable"']
    target_matchers: ['alertname="TimberlineTierUploadLag"']
    equal: [cluster, instance]
  # A restore point needs the remote store, a controller and a leader for every partition.
  - source_matchers: ['alertname=~"TimberlineTierUnavailable|TimberlineTierConflict|TimberlineLeaderless|TimberlineNoController"']
    target_matchers: ['alertname="TimberlineBackupOld"']
    equal: [cluster]
  # These alerts name the cause of a failing task.
  - source_matchers: ['alertname=~"TimberlineTierUnavailable|TimberlineTierConflict|TimberlineTierDeletionsFail|TimberlineBackupOld"']
    target_matchers: ['alertname="TimberlineTaskFails"', 'task=~"backup.*|store-.*|tiering"']
    equal: [cluster]
  - source_matchers: ['alertname="TimberlineNoController"']
    target_matchers: ['alertname="TimberlineTaskFails"', 'task=~"metadata|retention|backup.*|canary"']
    equal: [cluster]
  # Send only one lag alert per group.
  - source_matchers: ['alertname="TimberlineLagSeconds"']
    target_matchers: ['alertname="TimberlineLagGrowing"']
    equal: [cluster, group]
  # The records of a failing partition stay unfinished and become old.
  - source_matchers: ['alertname="TimberlineQueueFailing"']
    target_matchers: ['alertname="TimberlineQueueOld"']
    equal: [cluster, group]
receivers:
  - name: pager
    webhook_configs: [{url: "http://127.0.0.1:9099/page"}]
  - name: morning
    webhook_configs: [{url: "http://127.0.0.1:9099/ticket"}]
