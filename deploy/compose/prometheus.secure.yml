# Prometheus configuration for the secure Compose cluster. The certificate's common name is listed in access.metrics_users.
global:
  scrape_interval: 2s
  evaluation_interval: 2s
rule_files: [/etc/prometheus/timberline.rules.yml]
scrape_configs:
  - job_name: timberline
    scheme: https
    tls_config: &login
      ca_file: /certificates/ca.pem
      cert_file: /certificates/prometheus.pem
      key_file: /certificates/prometheus.key
    static_configs:
      - {targets: ["broker1:7073"], labels: {cluster: compose, rack: a}}
      - {targets: ["broker2:7073"], labels: {cluster: compose, rack: b}}
      - {targets: ["broker3:7073"], labels: {cluster: compose, rack: c}}
  - job_name: timberline-detailed
    metrics_path: /metrics/detailed
    scheme: https
    tls_config: *login
    static_configs:
      - {targets: ["broker1:7073"], labels: {cluster: compose, rack: a}}
      - {targets: ["broker2:7073"], labels: {cluster: compose, rack: b}}
      - {targets: ["broker3:7073"], labels: {cluster: compose, rack: c}}
