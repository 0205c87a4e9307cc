{{- define "timberline.name" -}}
{{- if contains "timberline" .Release.Name -}}{{ .Release.Name | trunc 50 | trimSuffix "-" }}
{{- else -}}{{ printf "%s-timberline" .Release.Name | trunc 50 | trimSuffix "-" }}
{{- end -}}
{{- end -}}

{{- define "timberline.headless" -}}{{ include "timberline.name" . }}-brokers{{- end -}}

{{- define "timberline.cluster" -}}{{ .Values.clusterName | default .Release.Name }}{{- end -}}

{{/* The part of a broker's name behind its pod's. */}}
{{- define "timberline.domain" -}}
{{ include "timberline.headless" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "timberline.selector" -}}
app.kubernetes.io/name: timberline
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "timberline.labels" -}}
{{ include "timberline.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- /* Flux appends its source's revision after a plus sign. That is no valid label, and would restart the brokers at every commit. */}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name (splitList "+" .Chart.Version | first) | trunc 63 | trimAll "-." }}
{{- end -}}

{{/* An object's labels and annotations, from a list of the root, its labels and its annotations. The chart's own labels take precedence. */}}
{{- define "timberline.metadata" -}}
{{- $root := first . -}}
labels: {{- merge (include "timberline.labels" $root | fromYaml) (index . 1 | default dict) ($root.Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (dict) (index . 2 | default dict) ($root.Values.commonAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Not empty unless `enabled` is false. With --reuse-values, it can be absent, like every value that chart 0.1 lacks. */}}
{{- define "timberline.enabled" -}}{{ if ne (toString .Values.enabled) "false" }}true{{ end }}{{- end -}}

{{/* Not empty if `lookup` works, which it does not in `helm template` and Argo CD. Every namespace has the ConfigMap once it exists. */}}
{{- define "timberline.hasCluster" -}}
{{- if or (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") (lookup "v1" "Namespace" "" "default") }}true{{ end -}}
{{- end -}}

{{/* Seconds of a span such as 60s, 2m or 500ms (rounded up). */}}
{{- define "timberline.seconds" -}}
{{- if hasSuffix "ms" . -}}{{ div (add (trimSuffix "ms" . | int) 999) 1000 }}
{{- else if hasSuffix "m" . -}}{{ mul (trimSuffix "m" . | int) 60 }}
{{- else -}}{{ trimSuffix "s" . | int }}
{{- end -}}
{{- end -}}

{{/* What the schema can't see: values that do not go together. */}}
{{- define "timberline.check" -}}
{{- if gt (int .Values.seeds) (int .Values.replicas) -}}
{{- fail (printf "seeds (%d) cannot exceed replicas (%d)" (int .Values.seeds) (int .Values.replicas)) -}}
{{- end -}}
{{- $needed := add (include "timberline.seconds" .Values.rollGate.wait | int) (include "timberline.seconds" .Values.drainTimeout | int) 5 -}}
{{- if gt (int $needed) (int .Values.terminationGracePeriodSeconds) -}}
{{- fail (printf "rollGate.wait and drainTimeout need %d s, terminationGracePeriodSeconds gives %d" (int $needed) (int .Values.terminationGracePeriodSeconds)) -}}
{{- end -}}
{{- end -}}
