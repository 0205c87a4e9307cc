{{- if and (include "timberline.enabled" .) .Values.podDisruptionBudget.enabled }}
# One broker at a time leaves on purpose; one that is not ready counts as having left.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "timberline.name" . }}
  {{- include "timberline.metadata" (list . nil nil) | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {{- include "timberline.selector" . | nindent 6 }}
{{- end }}
