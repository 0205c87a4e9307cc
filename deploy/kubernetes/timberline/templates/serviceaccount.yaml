{{- if and (include "timberline.enabled" .) (eq (include "timberline.tierCredentials" .) "web-identity") (not .Values.tier.serviceAccount) }}
# The identity that tier.roleArn must trust. It needs no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "timberline.name" . }}
  {{- include "timberline.metadata" (list . nil nil) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
