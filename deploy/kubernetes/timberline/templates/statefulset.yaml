{{- if include "timberline.enabled" . -}}
{{- include "timberline.check" . -}}
{{- include "timberline.tierCheck" . -}}
{{- $_ := include "timberline.checkChanges" . -}}
{{- $name := include "timberline.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "timberline.metadata" (list . nil (dict "timberline/checksum" (include "timberline.checksum" .))) | nindent 2 }}
spec:
  serviceName: {{ include "timberline.headless" . }}
  replicas: {{ .Values.replicas }}
  # Broker ids begin with 1, and are the pods' numbers.
  ordinals: {start: 1}
  # No broker is ready without a majority, so no pod may wait for another one to be created.
  podManagementPolicy: Parallel
  # With OnDelete, the rollout controller replaces the pods. A rolling update would stop one although another is down.
  updateStrategy: {type: {{ include "timberline.rolloutImage" . | empty | ternary "RollingUpdate" "OnDelete" }}}
  minReadySeconds: {{ .Values.minReadySeconds }}
  # Whatever happens to the release, its data stays until somebody deletes the claims.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{- include "timberline.selector" . | nindent 6 }}
  template:
    {{- include "timberline.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
{{- end }}
