# Example for three brokers. Replace the HTTP addresses and the cluster name. If the HTTP ports use
# TLS, both jobs also need:
#   scheme: https
#   tls_config: {ca_file: ca.pem, cert_file: prometheus.pem, key_file: prometheus.key}
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [timberline.rules.yml]
alerting:
  alertmanagers:
    - static_configs: [{targets: ["127.0.0.1:9093"]}]
scrape_configs:
  # The alert rules require this job name.
  - job_name: timberline
    static_configs:
      - {targets: ["broker1:7073"], labels: {cluster: main, rack: a}}
      - {targets: ["broker2:7073"], labels: {cluster: main, rack: b}}
      - {targets: ["broker3:7073"], labels: {cluster: main, rack: c}}
  # Per-replica series for the topic and group dashboards. Omit this job if there are very many partitions.
  - job_name: timberline-detailed
    metrics_path: /metrics/detailed
    scrape_interval: 30s
    static_configs:
      - {targets: ["broker1:7073"], labels: {cluster: main, rack: a}}
      - {targets: ["broker2:7073"], labels: {cluster: main, rack: b}}
      - {targets: ["broker3:7073"], labels: {cluster: main, rack: c}}
