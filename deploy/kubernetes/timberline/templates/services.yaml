{{- if include "timberline.enabled" . -}}
# Each broker by its name. Also those that are not ready: founding a cluster needs all seeds, and a broker that restarts is
# looked for before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "timberline.headless" . }}
  # The StatefulSet cannot keep this annotation, because it is deleted when its volumes grow.
  {{- include "timberline.metadata" (list . nil (dict "timberline/rack-source" (include "timberline.rackSource" .))) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "timberline.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7071, targetPort: grpc, appProtocol: kubernetes.io/h2c}
    - {name: peer, port: 7072, targetPort: peer}
    - {name: http, port: 7073, targetPort: http}
    - {name: kafka, port: 9092, targetPort: kafka}
---
# Any broker that is ready, for clients to begin with.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "timberline.name" . }}
  {{- include "timberline.metadata" (list . (merge (dict "app.kubernetes.io/component" "clients") (.Values.service.labels | default dict)) .Values.service.annotations) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "timberline.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7071, targetPort: grpc, appProtocol: kubernetes.io/h2c}
    - {name: http, port: 7073, targetPort: http}
    - {name: kafka, port: 9092, targetPort: kafka}
    {{- if (.Values.registry).enabled }}
    - {name: registry, port: 8081, targetPort: registry}
    {{- end }}
    {{- if (.Values.rest).enabled }}
    - {name: rest, port: 8082, targetPort: rest}
    {{- end }}
{{- end }}
