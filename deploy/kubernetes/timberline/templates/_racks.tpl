{{/* Where a broker's rack comes from: `label` of its pod, the name of its `node`, or `none` for one rack that all share (ADR 0023). */}}
{{- define "timberline.rackSource" -}}
{{- $rack := .Values.rack -}}
{{- $isDefault := and (eq $rack.label "topology.kubernetes.io/zone") (not $rack.anyVersion) -}}
{{- $lacksLabel := and $isDefault (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) -}}
{{- $previous := lookup "v1" "Service" .Release.Namespace (include "timberline.headless" .) | dig "metadata" "annotations" "timberline/rack-source" "" -}}
{{- if eq (toString $rack.enabled) "false" -}}none
{{- else if eq $rack.label "kubernetes.io/hostname" -}}node
{{- else if ne (toString $rack.enabled) "true" -}}{{ or $lacksLabel (and $isDefault (eq $previous "none")) | ternary "none" "label" }}
{{- else if $lacksLabel -}}
{{- fail (printf "Kubernetes %s does not copy topology.kubernetes.io/zone from nodes to pods (1.35 does). Set rack.label=kubernetes.io/hostname to make each node a rack, or label the pods yourself and set rack.anyVersion" .Capabilities.KubeVersion.Version) -}}
{{- else -}}label
{{- end -}}
{{- end -}}

{{/* A broker without a rack would count as a rack of its own, so the shared one has a name. */}}
{{- define "timberline.rackValue" -}}
{{- $source := include "timberline.rackSource" . -}}
{{- if eq $source "none" -}}value: shared
{{- else -}}valueFrom: {fieldRef: {fieldPath: {{ eq $source "node" | ternary "spec.nodeName" (printf "metadata.labels['%s']" .Values.rack.label) | quote }}}}
{{- end -}}
{{- end -}}

{{- define "timberline.rackRelabeling" -}}
{{- $source := include "timberline.rackSource" . -}}
{{- if eq $source "none" -}}{replacement: shared, targetLabel: rack}
{{- else if eq $source "node" -}}{sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: rack}
{{- else -}}{sourceLabels: [__meta_kubernetes_pod_label_{{ regexReplaceAll "[^a-zA-Z0-9_]" .Values.rack.label "_" }}], targetLabel: rack}
{{- end -}}
{{- end -}}

{{/*
A broker waits rather than making the racks unequal. Without rack labels, the spread over zones is only a preference, and that over nodes is
required instead, because the scheduler ignores all preferences on a node that lacks the key of one.
*/}}
{{- define "timberline.spread" -}}
{{- $hasLabel := eq (include "timberline.rackSource" .) "label" -}}
- topologyKey: {{ .Values.rack.topologyKey | quote }}
  maxSkew: 1
  whenUnsatisfiable: {{ $hasLabel | ternary "DoNotSchedule" "ScheduleAnyway" }}
  labelSelector:
    matchLabels: {{- include "timberline.selector" . | nindent 6 }}
- topologyKey: kubernetes.io/hostname
  maxSkew: 1
  whenUnsatisfiable: {{ $hasLabel | ternary "ScheduleAnyway" "DoNotSchedule" }}
  {{- if not $hasLabel }}
  nodeTaintsPolicy: Honor
  {{- end }}
  labelSelector:
    matchLabels: {{- include "timberline.selector" . | nindent 6 }}
{{- end -}}
