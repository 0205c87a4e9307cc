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

{{- define "timberline.secretName" -}}
{{ .Values.security.secret | default (printf "%s-certificates" (include "timberline.name" .)) }}
{{- end -}}

{{/*
Where the certificates come from. `given`: from a Secret that is not the chart's. `kept`: from the one that the chart made before. `made`: the chart makes them
now. Rendered without a cluster (`helm template`, Argo CD, Flux's kustomize) nothing tells whether there are some, and new ones each time
would lock everybody out: then it is `given`, too. In a cluster every namespace has the ConfigMap.
*/}}
{{- define "timberline.certificates" -}}
{{- if and .Values.security.enabled (not .Values.security.secret) -}}
{{- if lookup "v1" "Secret" .Release.Namespace (include "timberline.secretName" .) -}}kept
{{- else if or (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") (lookup "v1" "Namespace" "" "default") -}}made
{{- else -}}given
{{- end -}}
{{- else if .Values.security.enabled -}}given
{{- end -}}
{{- end -}}

{{/* The head of the Secret. What clients trust outlives the release. */}}
{{- define "timberline.secret" -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "timberline.secretName" . }}
  labels: {{- include "timberline.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: Opaque
{{- end -}}

{{/* The Secret by which Prometheus logs in; empty: it does not. Secrets of older releases have no certificate for it. */}}
{{- define "timberline.scraper" -}}
{{- $source := include "timberline.certificates" . -}}
{{- if .Values.monitoring.secret -}}{{ .Values.monitoring.secret }}
{{- else if eq $source "made" -}}{{ include "timberline.secretName" . }}
{{- else if eq $source "kept" -}}
{{- $known := lookup "v1" "Secret" .Release.Namespace (include "timberline.secretName" .) -}}
{{- if hasKey $known.data "prometheus.pem" }}{{ include "timberline.secretName" . }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* How Prometheus comes to a broker. */}}
{{- define "timberline.scrape" -}}
{{- with include "timberline.scraper" . -}}
scheme: https
tlsConfig:
  serverName: {{ include "timberline.name" $ }}.{{ $.Release.Namespace }}.svc
  ca: {secret: {name: {{ . }}, key: ca.pem}}
  cert: {secret: {name: {{ . }}, key: prometheus.pem}}
  keySecret: {name: {{ . }}, key: prometheus.key}
{{- end -}}
{{- end -}}

{{- define "timberline.selector" -}}
app.kubernetes.io/name: timberline
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "timberline.labels" -}}
{{ include "timberline.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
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
{{- if and (eq .Values.rack.label "topology.kubernetes.io/zone") (not .Values.rack.anyVersion) (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) -}}
{{- fail (printf "Kubernetes %s does not copy topology.kubernetes.io/zone from nodes to pods (1.35 does): label the pods yourself, name that label as rack.label, or set rack.anyVersion" .Capabilities.KubeVersion.Version) -}}
{{- end -}}
{{- end -}}
