{{- if and (include "timberline.enabled" .) .Values.monitoring.enabled }}
{{- $metadata := mergeOverwrite (include "timberline.metadata" (list . nil nil) | fromYaml) (dict "labels" (.Values.monitoring.labels | default dict)) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "timberline.name" . }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "timberline.selector" . | nindent 6 }}
      app.kubernetes.io/component: clients
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.monitoring.interval }}
      {{- with include "timberline.scrape" . }}{{ . | nindent 6 }}{{ end }}
      relabelings:
        # The names that the alerts and dashboards know.
        - {targetLabel: job, replacement: timberline}
        - {targetLabel: cluster, replacement: {{ include "timberline.cluster" . | quote }}}
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
        - {{ include "timberline.rackRelabeling" . }}
    {{- if .Values.monitoring.detailed }}
    - port: http
      path: /metrics/detailed
      interval: 30s
      {{- with include "timberline.scrape" . }}{{ . | nindent 6 }}{{ end }}
      relabelings:
        - {targetLabel: job, replacement: timberline-detailed}
        - {targetLabel: cluster, replacement: {{ include "timberline.cluster" . | quote }}}
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
        - {{ include "timberline.rackRelabeling" . }}
    {{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "timberline.name" . }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- .Files.Get "files/timberline.rules.yml" | nindent 2 }}
{{- end }}
{{- end }}
