{{- if include "timberline.enabled" . -}}
{{- include "timberline.check" . -}}
{{- include "timberline.tierCheck" . -}}
{{- $_ := include "timberline.checkChanges" . -}}
{{- $external := include "timberline.external" . | fromJson -}}
{{- $hasAddressFile := eq $external.source "file" -}}
{{- $annotations := merge (dict) (.Values.podAnnotations | default dict) -}}
{{- if $hasAddressFile -}}
{{- $_ := set $annotations "checksum/external" (pick $external "type" "host" "hosts" "port" "firstNodePort" | toJson | sha256sum) -}}
{{- end -}}
{{- $tierVolumes := include "timberline.tierVolumes" . | fromYamlArray -}}
{{- $name := include "timberline.name" . -}}
{{- $variables := include "timberline.env" . | fromYamlArray -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "timberline.metadata" (list . nil nil) | nindent 2 }}
spec:
  serviceName: {{ include "timberline.headless" . }}
  replicas: {{ .Values.replicas }}
  # Broker ids begin with 1, and are the pods' numbers.
  ordinals: {start: 1}
  # All seeds must be there before one is ready. Updates go one by one all the same.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: {{ .Values.minReadySeconds }}
  # Whatever happens to the release, its data stays until somebody deletes the claims.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{- include "timberline.selector" . | nindent 6 }}
  template:
    metadata:
      {{- include "timberline.metadata" (list . .Values.podLabels $annotations) | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      automountServiceAccountToken: false
      {{- if eq (include "timberline.tierCredentials" .) "web-identity" }}
      serviceAccountName: {{ .Values.tier.serviceAccount | default $name | quote }}
      {{- end }}
      enableServiceLinks: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- range . }}
        - name: {{ . }}
      {{- end }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints: {{- include "timberline.spread" . | nindent 8 }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: broker
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # An empty rack is refused: a pod without the label fails loudly instead of counting as a rack of its own.
          args:
            - server
            - --rack
            - $(RACK)
            {{- if $hasAddressFile }}
            - --config
            - /etc/timberline/external/$(POD_NAME).toml
            {{- end }}
            {{- with include "timberline.settingFlags" . }}{{ trim . | nindent 12 }}{{ end }}
          env:
            {{- range $variables }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7071}
            - {name: peer, containerPort: 7072}
            - {name: http, containerPort: 7073}
            - {name: kafka, containerPort: 9092}
            {{- if $external.source }}
            - {name: kafka-external, containerPort: 9094}
            {{- end }}
            {{- if (.Values.registry).enabled }}
            - {name: registry, containerPort: 8081}
            {{- end }}
            {{- if (.Values.rest).enabled }}
            - {name: rest, containerPort: 8082}
            {{- end }}
          # Recovery reads what was written since the last checkpoint; a first start waits for the other seeds.
          startupProbe:
            httpGet: {path: /startupz, port: http}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            preStop:
              # The roll gate: the broker goes on until everything keeps a majority in sync without it, or the time is up.
              exec:
                command: [/timberline, broker, can-stop, --wait, --wait-timeout, {{ .Values.rollGate.wait | quote }}, --request-timeout, 5s]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if $hasAddressFile }}
            - {name: external, mountPath: /etc/timberline/external, readOnly: true}
            {{- end }}
            {{- if .Values.security.enabled }}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            {{- end }}
            {{- range $tierVolumes }}
            - {{ set .mount "name" .name | toJson }}
            {{- end }}
      {{- if or .Values.security.enabled $tierVolumes $hasAddressFile }}
      volumes:
      {{- end }}
      {{- if $hasAddressFile }}
        - {name: external, configMap: {name: {{ $name }}-external}}
      {{- end }}
      {{- range $tierVolumes }}
        - {{ set .source "name" .name | toJson }}
      {{- end }}
      {{- if .Values.security.enabled }}
        - name: certificates
          {{- include "timberline.certificateVolume" . | nindent 10 }}
      {{- end }}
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
