{{- /* Not empty once a server has run. */}}
{{- define "globalfs.isFounded" }}
  {{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace "globalfs" }}
  {{- $token := lookup "v1" "Secret" .Release.Namespace "globalfs-token" }}
  {{- if or (dig "status" "readyReplicas" 0 $running) $token.data }}true{{ end }}
{{- end }}

{{- /* The bytes of a quantity. The API server rewrites 1024Gi as 1Ti. */}}
{{- define "globalfs.bytes" }}
  {{- $units := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 }}
  {{- $unit := regexFind "[a-zA-Z]*$" . }}
  {{- mulf (trimSuffix $unit .) (get $units $unit) | int64 }}
{{- end }}
