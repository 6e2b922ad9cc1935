{{- /* The objects of ../globalfs.yaml, which also serves as a base for kustomize. */}}
{{- if .Values.driver.enabled }}
{{- $image := required "set image to the image of packaging/Containerfile in your registry" .Values.image }}
apiVersion: v1
kind: ConfigMap
metadata: { name: globalfs, namespace: {{ quote .Release.Namespace }} }
data:
  GLOBALFS_CONFIG: /globalfs/machine/cluster.toml
  GLOBALFS_REGION: {{ required "set region to the name of this region" .Values.region | quote }}
  GLOBALFS_MEMORY: {{ quote .Values.driver.memory }}
  {{- with .Values.driver.cacheSize }}
  GLOBALFS_CACHE_SIZE: {{ quote . }}
  {{- end }}
  {{- if .Values.driver.shareCache }}
  GLOBALFS_SHARE_CACHE: "4600"
  {{- end }}
  OPTIONS: {{ quote .Values.driver.options }}

{{- $annotations := .Values.serviceAccountAnnotations }}
{{- if $annotations }}
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: globalfs-mount, namespace: {{ quote .Release.Namespace }}, annotations: {{ toJson $annotations }} }
{{- end }}

{{- $text := .Files.Get "globalfs.yaml" | replace "\r" "" }}
{{- $text = replace "namespace: globalfs" (printf "namespace: %q" .Release.Namespace) $text }}
{{- $text = replace "image: globalfs" (printf "image: %q" $image) $text }}
{{- range splitList "\n---\n" $text }}
  {{- $object := fromYaml . }}
  {{- if eq $object.metadata.name "globalfs-mount" }}
    {{- $pod := $object.spec.template.spec }}
    {{- $mount := set (first $pod.containers) "resources" $.Values.driver.resources }}
    {{- $unpack := dict "name" "unpack" "command" (list "bash" "-c" ($.Files.Get "scripts/unpack")) }}
    {{- $_ := set $pod "initContainers" (list (merge $unpack (pick $mount "image" "securityContext" "volumeMounts"))) }}
    {{- if $.Values.driver.cacheSize }}
      {{- $_ := set $pod "volumes" (append $pod.volumes (dict "name" "cache" "emptyDir" (dict))) }}
      {{- $_ := set $mount "volumeMounts" (append $mount.volumeMounts (dict "name" "cache" "mountPath" "/var/cache/globalfs")) }}
    {{- end }}
    {{- if $annotations }}{{ $_ := set $pod "serviceAccountName" "globalfs-mount" }}{{ end }}
  {{- end }}
  {{- if eq $object.kind "DaemonSet" }}
    {{- $pod := set $object.spec.template.spec "imagePullSecrets" ($.Values.imagePullSecrets | default list) }}
    {{- $_ := merge $object.spec.template.metadata.labels ($.Values.podLabels | default dict) }}
    {{- $ours := first $pod.containers }}
    {{- range $.Values.env }}{{ $_ := set $ours "env" (append ($ours.env | default list) .) }}{{ end }}
  {{- else if and $annotations (eq $object.kind "ServiceAccount") }}
    {{- $_ := set $object.metadata "annotations" $annotations }}
  {{- end }}
  {{- /* Uninstalling a namespace would delete the servers' volumes. */}}
  {{- if ne $object.kind "Namespace" }}
---
{{ toYaml $object }}
  {{- end }}
{{- end }}
{{- end }}
