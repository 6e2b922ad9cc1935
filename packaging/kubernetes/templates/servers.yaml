{{- if int .Values.servers.count }}
{{- $servers := .Values.servers }}
{{- $namespace := quote .Release.Namespace }}
{{- $image := required "set image to the image of packaging/Containerfile in your registry" .Values.image | quote }}
{{- $env := .Values.env | default list }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace "globalfs" }}
apiVersion: v1
kind: Service
metadata: { name: globalfs, namespace: {{ $namespace }} }
spec:
  selector: { app: globalfs-server }
  clusterIP: None
  # Servers need each other to become ready.
  publishNotReadyAddresses: true
  ports: [{ name: quic, port: 4400, protocol: UDP }, { name: tunnel, port: 4400, protocol: TCP }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: globalfs, namespace: {{ $namespace }} }
spec:
  selector: { matchLabels: { app: globalfs-server } }
  maxUnavailable: 1
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: globalfs
  namespace: {{ $namespace }}
  # See rollback.yaml.
  annotations:
    globalfs.io/revision: {{ quote .Release.Revision }}
    {{- if lt (int $servers.count) (int (dig "spec" "replicas" 0 $running)) }}
    globalfs.io/scales-down-generation: {{ quote $running.metadata.generation }}
    {{- end }}
spec:
  selector: { matchLabels: { app: globalfs-server } }
  serviceName: globalfs
  replicas: {{ int $servers.count }}
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ quote $servers.size }} } }
        {{- with $servers.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  template:
    metadata:
      labels: {{ merge (dict "app" "globalfs-server") (.Values.podLabels | default dict) | toJson }}
      annotations: { kubectl.kubernetes.io/default-container: server }
    spec:
      serviceAccountName: globalfs-server
      imagePullSecrets: {{ .Values.imagePullSecrets | default list | toJson }}
      securityContext: {{ $servers.podSecurityContext | default dict | toJson }}
      # Their names would look like the program's own variables.
      enableServiceLinks: false
      nodeSelector: {{ toJson $servers.nodeSelector }}
      tolerations: {{ toJson $servers.tolerations }}
      {{- with $servers.topologyKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: {{ quote . }}, labelSelector: { matchLabels: { app: globalfs-server } } }
      {{- end }}
      initContainers:
        - name: enrol
          image: {{ $image }}
          command: [bash, /scripts/enrol]
          env: {{ toJson $env }}
          envFrom: [{ configMapRef: { name: globalfs-enrol } }]
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: &unprivileged { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts:
            - &data { name: data, mountPath: /data }
            - &scripts { name: scripts, mountPath: /scripts }
            - { name: setup, mountPath: /setup }
      containers:
        - name: server
          image: {{ $image }}
          command: [sh, -c, 'exec globalfs node --name "$(jq -r .machine.name /data/machine/machine.json)" "$@"', sh]
          args: {{ toStrings $servers.options | toJson }}
          env: &config {{ append $env (dict "name" "GLOBALFS_CONFIG" "value" "/data/machine/cluster.toml") | toJson }}
          # An upgrade or a drain goes on to the next server only after this.
          startupProbe:
            exec: { command: [bash, /scripts/caught-up] }
            periodSeconds: 5
            timeoutSeconds: 60
            failureThreshold: 100000
          resources: {{ toJson $servers.resources }}
          securityContext: *unprivileged
          volumeMounts: [*data, *scripts]
        - name: publish
          image: {{ $image }}
          command: [bash, -c, 'trap exit TERM; while true; do (bash /scripts/publish; sleep 20) & wait; done']
          env: *config
          resources: { requests: { cpu: 10m, memory: 64Mi } }
          securityContext: *unprivileged
          volumeMounts: [*data, *scripts]
      volumes:
        - { name: scripts, configMap: { name: globalfs-scripts } }
        - { name: setup, secret: { secretName: {{ quote .Values.secret }}, defaultMode: 256, optional: true } }
---
# A StatefulSet replaces its last pod first, and that waits for the first one. So a correction must need no new pod.
apiVersion: v1
kind: ConfigMap
metadata: { name: globalfs-enrol, namespace: {{ $namespace }} }
data:
  REGION: {{ required "set region to the name of this region" .Values.region | quote }}
  BUCKET: {{ required "set bucket to the URL of an empty bucket" .Values.bucket | quote }}
  SECRET: {{ quote .Values.secret }}
  DOMAIN: {{ $servers.domain | default (printf "globalfs.%s.svc" .Release.Namespace) | quote }}
  SETUP_OPTIONS: {{ toStrings .Values.setupOptions | toJson | quote }}
---
apiVersion: v1
kind: ConfigMap
metadata: { name: globalfs-scripts, namespace: {{ $namespace }} }
data: {{ (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
{{- /* scripts/publish fills them. They stay as long as the volumes, or an empty pod would take itself for the first. */}}
{{- range list "globalfs" "globalfs-token" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ . }}
  namespace: {{ $namespace }}
  labels: { app: globalfs-server }
  annotations: { helm.sh/resource-policy: keep }
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: globalfs-server
  namespace: {{ $namespace }}
  annotations: {{ .Values.serviceAccountAnnotations | default dict | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: globalfs-server, namespace: {{ $namespace }} }
rules: [{ apiGroups: [""], resources: [secrets], resourceNames: [globalfs, globalfs-token], verbs: [get, patch] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: globalfs-server, namespace: {{ $namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: globalfs-server }
subjects: [{ kind: ServiceAccount, name: globalfs-server, namespace: {{ $namespace }} }]
{{- end }}
