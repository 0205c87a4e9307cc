{{- if include "timberline.enabled" . }}
{{- $name := include "timberline.name" . }}
{{- /* A seed with an empty volume learns from the other seeds that its cluster exists, so a release that has grown needs more than one. */}}
{{- $seeds := list }}
{{- range max .Values.seeds (min .Values.replicas 3) | int | until }}
{{- $seeds = append $seeds (printf "%s-%d.%s:7072" $name (add1 .) (include "timberline.domain" $)) }}
{{- end }}
# A broker reads this when it starts, so a change restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-seeds
  {{- include "timberline.metadata" (list . nil nil) | nindent 2 }}
data:
  seeds: {{ join "," $seeds | quote }}
  {{- if eq (len $seeds) 1 }}
  alone: "true"
  {{- end }}
{{- end }}
