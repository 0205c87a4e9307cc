{{/* The variables that the chart sets, before `config` is applied. */}}
{{- define "timberline.defaultEnv" -}}
{{- $name := include "timberline.name" . -}}
{{- $domain := include "timberline.domain" . -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: RACK
  {{ include "timberline.rackValue" . }}
- name: TIMBERLINE_BROKER__ID
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
- {name: TIMBERLINE_STORAGE__DATA_DIR, value: /data/broker}
- name: TIMBERLINE_CLUSTER__SEEDS
  valueFrom: {configMapKeyRef: {name: {{ $name }}-seeds, key: seeds}}
- name: TIMBERLINE_BOOTSTRAP_ALONE
  valueFrom: {configMapKeyRef: {name: {{ $name }}-seeds, key: alone, optional: true}}
- {name: TIMBERLINE_LISTEN__GRPC, value: "0.0.0.0:7071"}
- {name: TIMBERLINE_LISTEN__PEER, value: "0.0.0.0:7072"}
- {name: TIMBERLINE_LISTEN__HTTP, value: "0.0.0.0:7073"}
- {name: TIMBERLINE_LISTEN__KAFKA, value: "0.0.0.0:9092"}
{{- if (.Values.registry).enabled }}
- {name: TIMBERLINE_KAFKA__REGISTRY_LISTEN, value: "0.0.0.0:8081"}
{{- end }}
{{- if (.Values.rest).enabled }}
- {name: TIMBERLINE_KAFKA__REST_LISTEN, value: "0.0.0.0:8082"}
{{- end }}
- {name: TIMBERLINE_LISTEN__GRPC_ADVERTISE, value: "$(POD_NAME).{{ $domain }}:7071"}
- {name: TIMBERLINE_LISTEN__PEER_ADVERTISE, value: "$(POD_NAME).{{ $domain }}:7072"}
- {name: TIMBERLINE_LISTEN__KAFKA_ADVERTISE, value: "$(POD_NAME).{{ $domain }}:9092"}
{{- $external := include "timberline.external" . | fromJson }}
{{- if $external.source }}
- {name: TIMBERLINE_LISTEN__KAFKA_EXTERNAL, value: "0.0.0.0:9094"}
{{- end }}
{{- if eq $external.source "node" }}
- name: NODE_ADDRESS
  valueFrom: {fieldRef: {fieldPath: status.hostIP}}
- {name: TIMBERLINE_LISTEN__KAFKA_EXTERNAL_ADVERTISE, value: "$(NODE_ADDRESS):{{ div $external.firstNodePort 10 }}$(TIMBERLINE_BROKER__ID)"}
{{- end }}
# Without `security.enabled` whoever reaches the ports may do everything: a NetworkPolicy says who that is. Probes are always plain.
- {name: TIMBERLINE_LISTEN__INSECURE, value: "true"}
{{- if .Values.security.enabled }}
- {name: TIMBERLINE_TLS__CERTIFICATE_FILE, value: /certificates/broker.pem}
- {name: TIMBERLINE_TLS__KEY_FILE, value: /certificates/broker.key}
- {name: TIMBERLINE_TLS__CA_FILE, value: /certificates/ca.pem}
- {name: TIMBERLINE_TLS__CLIENT_CERTIFICATES, value: "false"}
- {name: TIMBERLINE_TLS__GRPC, value: required}
- {name: TIMBERLINE_TLS__KAFKA, value: required}
- {name: TIMBERLINE_TLS__PEER, value: required}
- {name: TIMBERLINE_TLS__HTTP, value: optional}
- {name: TIMBERLINE_ACCESS__MODE, value: enforce}
- {name: TIMBERLINE_ACCESS__SUPER_USERS, value: admin}
- {name: TIMBERLINE_ACCESS__METRICS_USERS, value: prometheus}
# For commands in the pod, the preStop hook among them.
- {name: TIMBERLINE_TLS_CA, value: /certificates/ca.pem}
- {name: TIMBERLINE_TLS_CERTIFICATE, value: /certificates/admin.pem}
- {name: TIMBERLINE_TLS_KEY, value: /certificates/admin.key}
{{- end }}
- {name: TIMBERLINE_LOGGING__FORMAT, value: json}
- {name: TIMBERLINE_SHUTDOWN__DRAIN_TIMEOUT, value: {{ .Values.drainTimeout | quote }}}
{{- with include "timberline.tierEnv" . }}{{ trim . | nindent 0 }}{{ end }}
{{- end -}}

{{/* The values of `config` by variable name, as JSON. The broker treats an empty value as unset, which must not disable access control. */}}
{{- define "timberline.overrides" -}}
{{- $overrides := dict -}}
{{- range $key, $value := .Values.config -}}
{{- $text := kindIs "string" $value | ternary $value (toJson $value) -}}
{{- if or $text (ne $key "access.mode") -}}
{{- $_ := set $overrides (printf "TIMBERLINE_%s" ($key | replace "." "__" | upper)) $text -}}
{{- end -}}
{{- end -}}
{{- toJson $overrides -}}
{{- end -}}

{{/* The container's variables. Each name occurs once, because a patch that removes a duplicate removes every variable of that name. */}}
{{- define "timberline.env" -}}
{{- $overrides := include "timberline.overrides" . | fromJson -}}
{{- range include "timberline.defaultEnv" . | fromYamlArray }}
{{- if hasKey $overrides .name }}
- {{ dict "name" .name "value" (get $overrides .name) | toJson }}
{{- $_ := unset $overrides .name }}
{{- else }}
- {{ toJson . }}
{{- end }}
{{- end }}
{{- range $name, $value := $overrides }}
- {{ dict "name" $name "value" $value | toJson }}
{{- end }}
{{- end -}}
