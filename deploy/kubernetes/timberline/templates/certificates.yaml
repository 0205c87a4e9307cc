{{- $source := include "timberline.certificates" . }}
{{- if and (include "timberline.enabled" .) $source (not (.Values.security.certManager).brokerSecret) }}
{{- $name := include "timberline.secretName" . }}
{{- $caName := printf "%s-ca" $name }}
{{- $data := lookup "v1" "Secret" .Release.Namespace $name | dig "data" dict }}
{{- $caData := lookup "v1" "Secret" .Release.Namespace $caName | dig "data" dict }}
{{- $missing := include "timberline.missingHosts" . }}

{{- if and $missing (eq $source "given") }}
{{- fail (printf "broker.pem in the Secret %s is not valid for %s, from security.hosts or external. Issue it again with these hosts, update the Secret, and repeat this upgrade" $name $missing) }}
{{- else if and $missing (ne (get $caData "ca.pem") (get $data "ca.pem")) }}
{{- fail (printf "the broker certificate is not valid for %s, from security.hosts or external, and the chart does not have the key of its CA. If you have it, update the Secret. Otherwise delete the Secret and repeat this upgrade. That creates a new CA, which all clients then need:\n  kubectl -n %s delete secret %s\nTo replace the CA without interrupting clients, see docs/operating/kubernetes.md" $missing .Release.Namespace $name) }}
{{- end }}

{{- if or $missing (eq $source "made") }}
{{- if not $caData }}
{{- $new := genCA "Timberline CA" 3650 }}
{{- $caData = dict "ca.pem" (b64enc $new.Cert) "ca.key" (b64enc $new.Key) }}
{{- end }}
{{- $ca := buildCustomCert (get $caData "ca.pem") (get $caData "ca.key") }}
{{- $service := printf "%s.%s.svc" (include "timberline.name" .) .Release.Namespace }}
{{- $names := list (printf "*.%s" (include "timberline.domain" .)) $service (printf "%s.%s" $service .Values.clusterDomain) (include "timberline.name" .) "localhost" }}
{{- $addresses := list "127.0.0.1" }}
{{- range include "timberline.addedHosts" . | fromJsonArray }}
{{- if regexMatch "^[0-9.]+$" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end }}
{{- end }}
{{- $issued := dict "broker" (genSignedCert "broker" $addresses $names 3650 $ca) }}
{{- range eq $source "made" | ternary (list "admin" "prometheus") list }}
{{- $_ := set $issued . (genSignedCert . nil nil 3650 $ca) }}
{{- end }}
{{- range $user, $pair := $issued }}
{{- $data = merge (dict "ca.pem" (b64enc $ca.Cert) (print $user ".pem") (b64enc $pair.Cert) (print $user ".key") (b64enc $pair.Key)) $data }}
{{- end }}
{{- end }}

{{- if ne $source "given" }}
{{ include "timberline.secret" (list . $name) }}
data: {{- toYaml $data | nindent 2 }}
{{- with $caData }}
---
# No pod mounts this Secret.
{{ include "timberline.secret" (list $ $caName) }}
data: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
