{{- /* A StatefulSet with parallel pods restarts its last one even while another is down. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace "globalfs" }}
{{- if and .Release.IsUpgrade (ne (int .Values.confirm) .Release.Revision) }}
  {{- $count := int (dig "spec" "replicas" 0 $running) }}
  {{- $ready := int (dig "status" "readyReplicas" 0 $running) }}
  {{- /* During a change of size, the pods run without a StatefulSet. */}}
  {{- if not $running }}
    {{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
      {{- if eq (dig "labels" "app" "" .metadata) "globalfs-server" }}
        {{- $count = trimPrefix "globalfs-" .metadata.name | add1 | max $count }}
        {{- range .status.conditions }}{{ if and (eq .type "Ready") (eq .status "True") }}{{ $ready = add1 $ready }}{{ end }}{{ end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $confirm := printf "--set confirm=%d" .Release.Revision }}
  {{- if lt (int .Values.servers.count) $count }}
    {{- fail (printf "servers.count was %d: keep that, or run `globalfs node drain` and `node remove` for the last pods' servers, then add %s" $count $confirm) }}
  {{- else if and (lt $ready $count) (include "globalfs.isFounded" .) }}
    {{- fail (printf "%d of %d servers are ready, so a restart may stop all writes: wait for them, or add %s" $ready $count $confirm) }}
  {{- end }}
{{- end }}

{{- /* Kubernetes would refuse these only after Helm has changed the other objects. */}}
{{- if and $running (int .Values.servers.count) }}
  {{- $claim := (first $running.spec.volumeClaimTemplates).spec }}
  {{- $size := $claim.resources.requests.storage }}
  {{- $class := $claim.storageClassName | default "" }}
  {{- $isSameSize := eq (include "globalfs.bytes" $size) (include "globalfs.bytes" .Values.servers.size) }}
  {{- if not (and $isSameSize (eq $class (.Values.servers.storageClass | default ""))) }}
    {{- fail (printf "servers.size was %s and servers.storageClass %q, and a StatefulSet cannot change them: run `kubectl -n %s delete statefulset globalfs --cascade=orphan`, which keeps the servers running, and repeat this command with no other change. It affects only new volumes" $size $class .Release.Namespace) }}
  {{- end }}
{{- end }}
