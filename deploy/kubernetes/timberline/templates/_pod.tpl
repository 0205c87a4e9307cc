{{- define "timberline.image" -}}{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{- end -}}

{{/* The rollout controller's image. Empty if the controller is disabled. With --reuse-values, `rollout` can be absent. */}}
{{- define "timberline.rolloutImage" -}}
{{- $tag := (.Values.rollout).imageTag | default .Values.image.tag | default .Chart.AppVersion -}}
{{- if ne (toString (.Values.rollout).enabled) "false" -}}
{{ .Values.image.repository }}:{{ $tag }}
{{- end -}}
{{- end -}}

{{/* Changes with everything that a rollout must wait for. */}}
{{- define "timberline.checksum" -}}
{{ printf "%v %s" .Values.replicas (include "timberline.pod" .) | sha256sum | trunc 16 }}
{{- end -}}

{{/* The part of a pod's specification that the brokers share with the rollout controller. */}}
{{- define "timberline.commonPodSpec" -}}
{{- $ids := mergeOverwrite (dict "enabled" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) (.Values.podSecurityContext | default dict) -}}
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
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- if $ids.enabled }}
  {{- range list "runAsUser" "runAsGroup" "fsGroup" }}
  {{ . }}: {{ get $ids . | int64 }}
  {{- end }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{/* A broker's pod. It must not depend on `replicas`, or scaling would restart all brokers. */}}
{{- define "timberline.pod" -}}
{{- $external := include "timberline.external" . | fromJson -}}
{{- $hasAddressFile := eq $external.source "file" -}}
{{- $annotations := merge (dict) (.Values.podAnnotations | default dict) -}}
{{- if $hasAddressFile -}}
{{- $_ := set $annotations "checksum/external" (pick $external "type" "host" "hosts" "port" "firstNodePort" | toJson | sha256sum) -}}
{{- end -}}
{{- $tierVolumes := include "timberline.tierVolumes" . | fromYamlArray -}}
{{- $name := include "timberline.name" . -}}
{{- $variables := include "timberline.env" . | fromYamlArray -}}
{{- $labels := merge (include "timberline.rolloutImage" . | empty | ternary (dict) (dict "timberline/own-node" "true")) (.Values.podLabels | default dict) -}}
metadata:
  {{- include "timberline.metadata" (list . $labels $annotations) | nindent 2 }}
spec:
  terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
  automountServiceAccountToken: false
  {{- if eq (include "timberline.tierCredentials" .) "web-identity" }}
  serviceAccountName: {{ .Values.tier.serviceAccount | default $name | quote }}
  {{- end }}
  {{- include "timberline.commonPodSpec" . | nindent 2 }}
  topologySpreadConstraints: {{- include "timberline.spread" . | nindent 4 }}
  {{- with include "timberline.affinity" . | fromYaml }}
  affinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: broker
      image: {{ include "timberline.image" . | quote }}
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
      # A broker that is catching up counts as unavailable, so neither a drain nor a rollout stops another one.
      readinessProbe:
        httpGet: {path: "/readyz?replicas=in-sync", port: http}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 2
      lifecycle:
        preStop:
          # Delays a deletion that bypasses the disruption budget. Kubernetes stops the broker when the time is up.
          exec:
            command: [/timberline, broker, can-stop, --wait, --wait-timeout, {{ .Values.rollGate.wait | quote }}, --request-timeout, 5s]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources: {{- toYaml .Values.resources | nindent 8 }}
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
      {{- include "timberline.certificateVolume" . | nindent 6 }}
  {{- end }}
{{- end -}}
