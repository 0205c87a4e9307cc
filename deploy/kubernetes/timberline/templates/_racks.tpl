{{/* Where a broker's rack comes from: `label` of its pod, the name of its `node`, or `none` for one rack that all share.
Reading the node's zone would need a ClusterRole, and a StatefulSet for each zone would upgrade a broker in every zone at once. */}}
{{- define "timberline.rackSource" -}}
{{- $rack := .Values.rack -}}
{{- $isDefault := and (eq $rack.label "topology.kubernetes.io/zone") (not $rack.anyVersion) -}}
{{- $lacksLabel := and $isDefault (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) -}}
{{- $previous := lookup "v1" "Service" .Release.Namespace (include "timberline.headless" .) | dig "metadata" "annotations" "timberline/rack-source" "" -}}
{{- if eq (toString $rack.enabled) "false" -}}none
{{- else if eq $rack.label "kubernetes.io/hostname" -}}node
{{- else if and (ne (toString $rack.enabled) "true") $isDefault (not $lacksLabel) (not (include "timberline.hasCluster" .)) -}}
{{- fail "Set rack.enabled: without access to the cluster, as in Argo CD and `helm template`, the chart cannot determine whether this release has racks. Use true if the nodes have zones, and the release is new or was installed on Kubernetes 1.35 or later. Use false if `timberline cluster brokers` shows the rack `shared`" -}}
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
A broker waits rather than making the racks unequal. Without rack labels, the spread over zones is only a preference.

With the rollout controller, a broker also waits for a node without another broker, unless the controller finds that there are too few nodes and
removes the label (ADR 0078). The domains are always fewer than minDomains, so the limit is one pod for each node, even while a node is being replaced.
*/}}
{{- define "timberline.spread" -}}
{{- $hasLabel := eq (include "timberline.rackSource" .) "label" -}}
{{- $selector := dict "matchLabels" (include "timberline.selector" . | fromYaml) -}}
- topologyKey: {{ .Values.rack.topologyKey | quote }}
  maxSkew: 1
  whenUnsatisfiable: {{ $hasLabel | ternary "DoNotSchedule" "ScheduleAnyway" }}
  labelSelector: {{ toJson $selector }}
{{- if and (include "timberline.rolloutImage" .) (not (and $hasLabel (eq .Values.rack.topologyKey "kubernetes.io/hostname"))) }}
- topologyKey: kubernetes.io/hostname
  maxSkew: 1
  minDomains: 100000
  whenUnsatisfiable: DoNotSchedule
  labelSelector: {{ merge (dict "matchExpressions" (list (dict "key" "timberline/own-node" "operator" "Exists"))) $selector | toJson }}
{{- else }}
- topologyKey: kubernetes.io/hostname
  maxSkew: 1
  whenUnsatisfiable: {{ $hasLabel | ternary "ScheduleAnyway" "DoNotSchedule" }}
  {{- if not $hasLabel }}
  nodeTaintsPolicy: Honor
  {{- end }}
  labelSelector: {{ toJson $selector }}
{{- end }}
{{- end -}}

{{/* `affinity`, and a preference that distributes the brokers evenly where they share nodes. */}}
{{- define "timberline.affinity" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy -}}
{{- if include "timberline.rolloutImage" . -}}
{{- $key := "preferredDuringSchedulingIgnoredDuringExecution" -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "timberline.selector" . | fromYaml)) -}}
{{- $rules := get $affinity "podAntiAffinity" | default dict -}}
{{- $_ := set $rules $key (append (get $rules $key | default list) (dict "weight" 100 "podAffinityTerm" $term)) | set $affinity "podAntiAffinity" -}}
{{- end -}}
{{- toYaml $affinity -}}
{{- end -}}
