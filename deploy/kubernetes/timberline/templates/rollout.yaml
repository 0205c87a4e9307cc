{{- if and (include "timberline.enabled" .) (include "timberline.rolloutImage" .) }}
{{- $brokers := include "timberline.name" . }}
{{- $name := printf "%s-rollout" $brokers }}
{{- /* The brokers' Services and disruption budget must not select this pod. */}}
{{- $selector := include "timberline.selector" . | fromYaml | merge (dict "app.kubernetes.io/name" "timberline-rollout") }}
{{- $metadata := include "timberline.metadata" (list . nil nil) | fromYaml }}
{{- /* For --reuse-values, which ignores values.yaml. */}}
{{- $resources := dict "requests" (dict "cpu" "10m" "memory" "32Mi") "limits" (dict "memory" "256Mi") }}
{{- $_ := mergeOverwrite $metadata.labels $selector }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
---
# The controller records in an annotation how many brokers have had separate nodes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
{{- $pods := list }}
{{- range until (int .Values.replicas) }}{{ $pods = append $pods (printf "%s-%d" $brokers (add1 .)) }}{{ end }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $brokers }}], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [get, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [patch, delete]}
  - {apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
# Replaces outdated broker pods, one at a time. It is ready while all of them are up to date and ready, so that Helm, Argo CD and Flux wait.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  # A rollout waits for as long as a broker is pending or being rebuilt.
  progressDeadlineSeconds: 2147483647
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      {{- toYaml $metadata | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "timberline.commonPodSpec" . | nindent 6 }}
      containers:
        - name: rollout
          image: {{ include "timberline.rolloutImage" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [rollout, run]
          env:
            - {name: ROLLOUT_STATEFULSET, value: {{ $brokers }}}
            # The previous controller ignores a new specification, so an image that cannot start stops no broker.
            - {name: ROLLOUT_CHECKSUM, value: {{ include "timberline.checksum" . | quote }}}
            - {name: TOKIO_WORKER_THREADS, value: "1"}
          readinessProbe:
            exec: {command: [/timberline, rollout, status]}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 1
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- (.Values.rollout).resources | default $resources | toYaml | nindent 12 }}
{{- end }}
