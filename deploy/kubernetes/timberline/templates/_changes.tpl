{{/* The bytes of a quantity. The API server may change its unit. */}}
{{- define "timberline.bytes" -}}
{{- $units := dict "M" 1000000 "G" 1000000000 "T" 1000000000000 "P" 1000000000000000 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 -}}
{{- mul (regexFind "^[0-9]+" .) (get $units (regexFind "[A-Za-z]*$" .) | default 1) -}}
{{- end -}}

{{/* Refuses the changes to a running release that need other steps first. Without cluster access, nothing is known. */}}
{{- define "timberline.checkChanges" -}}
{{- $name := include "timberline.name" . -}}
{{- $kubectl := printf "\n  kubectl -n %s" .Release.Namespace -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}

{{/* That chart writes an overridden variable twice, and a patch that removes one of the two removes both. */}}
{{- if eq (dig "metadata" "labels" "helm.sh/chart" "" .) "timberline-0.1.0" -}}
{{- fail (printf "an upgrade from chart 0.1.0 could turn access control off. Upgrade to chart 0.3.2 (Timberline 0.1.5) first. Or stop all brokers by deleting the StatefulSet, which keeps the volumes, and repeat this upgrade:%s delete statefulset %s --cascade=foreground" $kubectl $name) -}}
{{- end -}}

{{- $size := (first .spec.volumeClaimTemplates).spec.resources.requests.storage -}}
{{- $growth := sub (include "timberline.bytes" $.Values.storage.size) (include "timberline.bytes" $size) -}}
{{- if lt $growth 0 -}}
{{- fail (printf "storage.size cannot be lowered from %s" $size) -}}
{{- else if gt $growth 0 -}}
{{- $claims := list -}}
{{- range until (int .spec.replicas) }}{{ $claims = append $claims (printf "data-%s-%d" $name (add1 .)) }}{{ end -}}
{{- $patch := dict "spec" (dict "resources" (dict "requests" (dict "storage" $.Values.storage.size))) | toJson -}}
{{- fail (printf "Kubernetes cannot change the storage.size of a StatefulSet. Expand the claims, delete the StatefulSet without its pods, and repeat this upgrade. The brokers keep running:%s patch pvc %s -p '%s'%s delete statefulset %s --cascade=orphan" $kubectl (join " " $claims) $patch $kubectl $name) -}}
{{- end -}}

{{/* Only a new broker may wait for the address of its load balancer. */}}
{{- $hosts := and ($.Values.external).enabled ($.Values.external).hosts | default list -}}
{{- if and $hosts (lt (len $hosts) (min .spec.replicas $.Values.replicas)) -}}
{{- fail (printf "external.hosts needs an address for each of the %d brokers" (int $.Values.replicas)) -}}
{{- end -}}

{{/* A removed broker exits with code 5, and only a broker without replicas can be removed. One without a volume has no data. */}}
{{- $steps := "" -}}
{{- range $id := untilStep (int .spec.replicas) (int $.Values.replicas) -1 -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name $id) -}}
{{- $isRemoved := eq (dig "status" "phase" "Pending" $claim) "Pending" -}}
{{- range lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $id) | dig "status" "containerStatuses" list -}}
{{- $codes := list (dig "state" "terminated" "exitCode" 0 . | int) (dig "lastState" "terminated" "exitCode" 0 . | int) -}}
{{- if and (eq .name "broker") (not .ready) (has 5 $codes) }}{{ $isRemoved = true }}{{ end -}}
{{- end -}}
{{- range $isRemoved | ternary list (list "--wait" "--remove") -}}
{{- $steps = printf "%s%s exec %s-1 -- /timberline broker decommission %d %s" $steps $kubectl $name $id . -}}
{{- end -}}
{{- end -}}
{{- if $steps -}}
{{- fail (printf "replicas cannot be lowered while those brokers belong to the cluster. Remove them, wait until they have exited, and repeat this upgrade:%s\nIf a broker has never joined, or a removed broker's pod cannot run, use `kubectl scale statefulset %s --replicas=%d` first" $steps $name (int $.Values.replicas)) -}}
{{- end -}}

{{- end -}}
{{- end -}}
