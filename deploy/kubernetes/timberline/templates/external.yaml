{{- if include "timberline.enabled" . }}
{{- $external := include "timberline.external" . | fromJson }}
{{- $name := include "timberline.name" . }}
{{- range $broker := $external.brokers }}
{{- $annotations := dict }}
{{- range $key, $value := $external.annotations }}
{{- $_ := set $annotations $key ($value | replace "{id}" (toString $broker.id) | replace "{host}" $broker.host) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ .id }}-external
  {{- include "timberline.metadata" (list $ (dict "app.kubernetes.io/component" "external") $annotations) | nindent 2 }}
spec:
  type: {{ $external.type }}
  externalTrafficPolicy: {{ $external.externalTrafficPolicy }}
  # A broker leads partitions before its first successful probe, and while it waits to stop.
  publishNotReadyAddresses: true
  {{- if and (eq $external.type "LoadBalancer") $external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson $external.loadBalancerSourceRanges }}
  {{- end }}
  selector: {{- include "timberline.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ .id }}
  ports:
    - name: kafka
      port: {{ $external.port }}
      targetPort: 9094
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ .port }}
      {{- end }}
{{- end }}
{{- if eq $external.source "file" }}
---
# All pods have one specification, so each selects its address by its name.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-external
  {{- include "timberline.metadata" (list . nil nil) | nindent 2 }}
data:
  {{- range $external.brokers }}
  {{- if .host }}
  {{ $name }}-{{ .id }}.toml: |
    [listen]
    kafka_external_advertise = "{{ .host }}:{{ .port }}"
  {{- end }}
  {{- end }}
{{- end }}
{{- end }}
