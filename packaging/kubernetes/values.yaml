# See docs/kubernetes.md.

# Required: the image of packaging/Containerfile, with its tag.
image: ""
# Required: the region's name.
region: ""
# Required with servers: an empty bucket, as for `globalfs setup --bucket`.
bucket: ""
# Your Secret, with any of these entries: `keys`, `settings`, `token` and `recovery`.
secret: globalfs-setup
# Further options for the first server's `setup` or `join`, such as [--encrypt].
setupOptions: []
# Overrules a refused upgrade once. The refusal names the number.
confirm: 0

# For servers and driver, each as in a pod's or a service account's manifest.
imagePullSecrets: []
env: []
serviceAccountAnnotations: {}
# Azure's workload identity needs { azure.workload.identity/use: "true" }.
podLabels: {}

servers:
  # With 0, the driver uses a cluster that runs elsewhere. Drain and remove a server before you lower this.
  count: 3
  # An SSD. Without a name, the default class, which must not be GlobalFS itself.
  storageClass: ""
  size: 50Gi
  # No two servers run on machines with the same value of this label. Empty lets them share a machine.
  topologyKey: kubernetes.io/hostname
  # A server's address is POD.DOMAIN. The default is globalfs.NAMESPACE.svc.
  domain: ""
  # Options for `globalfs node`. Raise the memory and its request together.
  options: [--memory=1GiB, --metrics=0.0.0.0:9400]
  resources: { requests: { cpu: 250m, memory: 1536Mi } }
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []
  # Choose the user before the first start. Pod Security `restricted` accepts:
  #   { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch, seccompProfile: { type: RuntimeDefault } }
  podSecurityContext: {}
  # Refuses a rollback to fewer servers. That needs cluster-wide rights, so by default it is on only with the driver.
  rollbackGuard: null

driver:
  enabled: true
  # Options for `globalfs mount`. Raise the memory and its request together.
  options: -o metrics=0.0.0.0:9401
  memory: 256MiB
  # The disk cache, on each machine's own disk, of which it leaves a fifth free. Empty leaves it to `limits.cache`, or at 1 GiB.
  cacheSize: 16GiB
  # The machines share those caches, and fetch each blob once for all. That needs UDP port 4600 open between the mounts' pods.
  shareCache: false
  resources: { requests: { cpu: 250m, memory: 384Mi } }
