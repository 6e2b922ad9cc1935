# See docs/kubernetes.md. Replace the two images with your own registry's.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: { name: csi.globalfs.io }
spec: { attachRequired: false, fsGroupPolicy: None }
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: globalfs }
provisioner: csi.globalfs.io
allowVolumeExpansion: true
parameters: { parent: /kubernetes }
---
# The mount has a pod of its own, so that the driver can restart. Restarting this one breaks its machine's volumes.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: globalfs-mount, namespace: globalfs }
spec:
  selector: { matchLabels: { app: globalfs-mount } }
  updateStrategy: { type: OnDelete }
  template:
    metadata: { labels: { app: globalfs-mount } }
    spec:
      priorityClassName: system-node-critical
      hostPID: true
      containers:
        - name: mount
          image: globalfs
          command: [sh, -c, "mkdir -p /globalfs/mount 2>/dev/null; exec globalfs mount --foreground -o nodev,nosuid $OPTIONS /globalfs/mount"]
          envFrom: [{ configMapRef: { name: globalfs } }]
          securityContext: { privileged: true }
          volumeMounts:
            - { name: config, mountPath: /etc/globalfs, readOnly: true }
            - { name: shared, mountPath: /globalfs, mountPropagation: Bidirectional }
      volumes:
        - { name: config, secret: { secretName: globalfs, defaultMode: 256 } }
        - { name: shared, hostPath: { path: /var/lib/globalfs-csi, type: DirectoryOrCreate } }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: globalfs-csi, namespace: globalfs }
spec:
  selector: { matchLabels: { app: globalfs-csi } }
  template:
    metadata: { labels: { app: globalfs-csi } }
    spec:
      priorityClassName: system-node-critical
      serviceAccountName: globalfs-csi
      containers:
        - name: driver
          image: globalfs
          args: [csi, --endpoint=unix:///csi/csi.sock, --mount=/globalfs/mount, --node-id=$(NODE)]
          env: [{ name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
          securityContext: { privileged: true }
          volumeMounts:
            - { name: config, mountPath: /etc/globalfs, readOnly: true }
            - { name: socket, mountPath: /csi }
            - { name: shared, mountPath: /globalfs, mountPropagation: HostToContainer }
            - { name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional }
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.14.0
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/csi.globalfs.io/csi.sock]
          volumeMounts: [{ name: socket, mountPath: /csi }, { name: registration, mountPath: /registration }]
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=5m]
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=5m, --handle-volume-inuse-error=false]
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=5m]
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - { name: config, secret: { secretName: globalfs, defaultMode: 256 } }
        - { name: socket, hostPath: { path: /var/lib/kubelet/plugins/csi.globalfs.io, type: DirectoryOrCreate } }
        - { name: shared, hostPath: { path: /var/lib/globalfs-csi, type: DirectoryOrCreate } }
        - { name: pods, hostPath: { path: /var/lib/kubelet/pods, type: Directory } }
        - { name: registration, hostPath: { path: /var/lib/kubelet/plugins_registry, type: Directory } }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: globalfs-csi, namespace: globalfs }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: globalfs-csi }
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: globalfs-csi }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: globalfs-csi }
subjects: [{ kind: ServiceAccount, name: globalfs-csi, namespace: globalfs }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: globalfs-csi, namespace: globalfs }
rules: [{ apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: globalfs-csi, namespace: globalfs }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: globalfs-csi }
subjects: [{ kind: ServiceAccount, name: globalfs-csi, namespace: globalfs }]
