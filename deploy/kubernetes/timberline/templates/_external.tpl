{{/*
The checked values of `external` as JSON, with `brokers`, which has each one's id, host and port, and `source`, which says how a broker learns
its address: from a `file` for each pod, from its `node`, or not at all.
*/}}
{{- define "timberline.external" -}}
{{- $defaults := dict "enabled" false "type" "LoadBalancer" "host" "" "hosts" list "port" 9094 "firstNodePort" 30091 "externalTrafficPolicy" "Cluster" -}}
{{- $external := mergeOverwrite $defaults (.Values.external | default dict) (dict "brokers" list "source" "") -}}
{{- if $external.enabled -}}
{{- $isNodePort := eq $external.type "NodePort" -}}
{{- $count := int .Values.replicas -}}
{{- if not (or .Values.security.enabled $external.insecure) -}}
{{- fail "external access without security.enabled gives full access to anyone who reaches the addresses; set external.insecure to accept that" -}}
{{- end -}}
{{- if and $external.host $external.hosts -}}
{{- fail "external.host and external.hosts exclude each other" -}}
{{- end -}}
{{- $addresses := list -}}
{{- range until $count -}}
{{- $host := replace "{id}" (add1 . | toString) $external.host -}}
{{- if lt . (len $external.hosts) }}{{ $host = index $external.hosts . }}{{ end -}}
{{- $port := $isNodePort | ternary (add $external.firstNodePort .) $external.port | int -}}
{{- if and $host (has (list $host $port) $addresses) -}}
{{- fail "each load balancer needs its own host; use {id} in external.host, or distinct external.hosts" -}}
{{- end -}}
{{- $addresses = append $addresses (list $host $port) -}}
{{- $_ := set $external "brokers" (append $external.brokers (dict "id" (add1 .) "host" $host "port" $port)) -}}
{{- end -}}
{{- if or $external.host $external.hosts -}}
{{- $_ := set $external "source" "file" -}}
{{- else if $isNodePort -}}
{{- $_ := set $external "source" "node" -}}
{{/* Kubernetes cannot add numbers, so the broker's ID is the port's last digit. */}}
{{- if or (gt $count 9) (ne (mod $external.firstNodePort 10) 1) -}}
{{- fail "to advertise the nodes' addresses, external.firstNodePort must end with 1, and replicas must be at most 9; otherwise set external.host" -}}
{{- end -}}
{{- if and .Values.security.enabled (not .Values.security.hosts) -}}
{{- fail "the certificate must cover the advertised addresses; set external.host, or list the nodes' addresses in security.hosts" -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toJson $external -}}
{{- end -}}
