{{- define "timberline.secretName" -}}
{{ (.Values.security.certManager).brokerSecret | default .Values.security.secret | default (printf "%s-certificates" (include "timberline.name" .)) }}
{{- end -}}

{{/*
Where the certificates come from. `given`: from a Secret that is not the chart's. `kept`: from the one that the chart made before. `made`: the chart makes them
now. Rendered without a cluster (`helm template`, Argo CD, Flux's kustomize) nothing tells whether there are some, and new ones each time
would lock everybody out: then it is `given`, too.
*/}}
{{- define "timberline.certificates" -}}
{{- if and .Values.security.enabled (not .Values.security.secret) (not (.Values.security.certManager).brokerSecret) -}}
{{- if lookup "v1" "Secret" .Release.Namespace (include "timberline.secretName" .) -}}kept
{{- else if include "timberline.hasCluster" . -}}made
{{- else -}}given
{{- end -}}
{{- else if .Values.security.enabled -}}given
{{- end -}}
{{- end -}}

{{/* The head of a Secret, from a list of the root and its name. What clients trust outlives the release. */}}
{{- define "timberline.secret" -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ last . }}
  {{- include "timberline.metadata" (list (first .) nil (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
type: Opaque
{{- end -}}

{{/* The hosts that the values add to the broker certificate, as JSON. */}}
{{- define "timberline.addedHosts" -}}
{{- $hosts := .Values.security.hosts | default list -}}
{{- range (include "timberline.external" . | fromJson).brokers }}{{ $hosts = append $hosts .host }}{{ end -}}
{{- $hosts | compact | uniq | toJson -}}
{{- end -}}

{{/*
Those added hosts that the existing broker certificate lacks, separated by commas. Templates cannot parse a certificate, so this searches its
bytes for each name with its tag and length. Chart 0.1 has stored addresses as names too.
*/}}
{{- define "timberline.missingHosts" -}}
{{- $data := lookup "v1" "Secret" .Release.Namespace (include "timberline.secretName" .) | dig "data" dict -}}
{{- $missing := list -}}
{{- with get $data "broker.pem" | default (get $data "tls.crt") -}}
{{- $bytes := b64dec . | nospace | regexFind "BEGINCERTIFICATE-----[^-]+" | trimPrefix "BEGINCERTIFICATE-----" | b64dec | printf "%x" -}}
{{- range include "timberline.addedHosts" $ | fromJsonArray -}}
{{- $forms := list -}}
{{- range list . (regexReplaceAll "^[^.]+" . "*") }}{{ $forms = append $forms (printf "82(81)?%02x%x" (len .) .) }}{{ end -}}
{{- if regexMatch "^[0-9.]+$" . -}}
{{- $address := "8704" -}}
{{- range splitList "." . }}{{ $address = printf "%s%02x" $address (atoi .) }}{{ end -}}
{{- $forms = append $forms $address -}}
{{- end -}}
{{- if not (regexMatch (join "|" $forms) $bytes) }}{{ $missing = append $missing . }}{{ end -}}
{{- end -}}
{{- end -}}
{{- join ", " $missing -}}
{{- end -}}

{{/* The source of the volume /certificates. A key that everybody may read is refused, and brokers get no other entry of a Secret. */}}
{{- define "timberline.certificateVolume" -}}
{{- $managed := .Values.security.certManager | default dict -}}
{{- $bundle := .Values.security.caConfigMap -}}
projected:
  defaultMode: 0440
  sources:
    {{- with $bundle }}
    - configMap: {name: {{ quote . }}, items: [{key: ca.crt, path: ca.pem}]}
    {{- end }}
    - secret:
        name: {{ include "timberline.secretName" . | quote }}
        items:
          {{- if not $bundle }}
          - {key: {{ empty $managed.brokerSecret | ternary "ca.pem" "ca.crt" }}, path: ca.pem}
          {{- end }}
          {{- if $managed.brokerSecret }}
          - {key: tls.crt, path: broker.pem}
          - {key: tls.key, path: broker.key}
    - secret:
        name: {{ required "security.certManager.adminSecret is required with brokerSecret" $managed.adminSecret | quote }}
        items: [{key: tls.crt, path: admin.pem}, {key: tls.key, path: admin.key}]
          {{- else }}
          {{- range list "broker.pem" "broker.key" "admin.pem" "admin.key" }}
          - {key: {{ . }}, path: {{ . }}}
          {{- end }}
          {{- end }}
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
{{- $managed := (.Values.security.certManager).prometheusSecret -}}
{{- with $managed | default (include "timberline.scraper" .) -}}
scheme: https
tlsConfig:
  serverName: {{ include "timberline.name" $ }}.{{ $.Release.Namespace }}.svc
  {{- if $.Values.security.caConfigMap }}
  ca: {configMap: {name: {{ $.Values.security.caConfigMap | quote }}, key: ca.crt}}
  {{- else }}
  ca: {secret: {name: {{ . }}, key: {{ empty $managed | ternary "ca.pem" "ca.crt" }}}}
  {{- end }}
  cert: {secret: {name: {{ . }}, key: {{ empty $managed | ternary "prometheus.pem" "tls.crt" }}}}
  keySecret: {name: {{ . }}, key: {{ empty $managed | ternary "prometheus.key" "tls.key" }}}
{{- end -}}
{{- end -}}
