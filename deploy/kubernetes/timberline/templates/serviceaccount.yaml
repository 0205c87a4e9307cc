{{- if and (eq (include "timberline.tierCredentials" .) "web-identity") (not .Values.tier.serviceAccount) }}
# The identity that tier.roleArn must trust. It needs no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "timberline.name" . }}
  labels: {{- include "timberline.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
