# See docs/kubernetes.md.
apiVersion: v1
kind: Namespace
metadata: { name: globalfs, labels: { pod-security.kubernetes.io/enforce: privileged } }
---
# GKE admits this priority outside kube-system only with a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata: { name: globalfs, namespace: globalfs }
spec:
  hard: { pods: 1G }
  scopeSelector: { matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [system-node-critical] }] }
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: { name: csi.globalfs.io }
spec: { attachRequired: false, fsGroupPolicy: None, requiresRepublish: true }
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: globalfs }
provisioner: csi.globalfs.io
allowVolumeExpansion: true
parameters: { parent: /kubernetes }
---
# The mount has a pod of its own, so that the driver can restart. It runs the program that the driver's pod
# installs, so an upgrade need not replace it.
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
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      hostPID: true
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 660
      containers:
        - name: mount
          image: globalfs
          command:
            - sh
            - -c
            - |
              until [ -x /program/globalfs ]; do echo "waiting for the pod of globalfs-csi"; sleep 1; done
              mkdir -p /globalfs/mount 2>/dev/null
              exec /program/globalfs mount --foreground -o nodev,nosuid $OPTIONS /globalfs/mount
          # The mount serves until no pod has a volume, or for 10 minutes.
          lifecycle:
            preStop:
              exec:
                command: [timeout, "600", sh, -c, "while grep -q '/kubelet/pods/.* - fuse.globalfs ' /proc/1/mountinfo; do sleep 1; done"]
          # Without a request it would get the least share of a busy machine.
          # The memory is for GLOBALFS_MEMORY=256MiB: raise both together.
          resources: { requests: { cpu: 250m, memory: 384Mi } }
          envFrom: [{ configMapRef: { name: globalfs } }]
          securityContext: { privileged: true }
          volumeMounts:
            - { name: config, mountPath: /etc/globalfs, readOnly: true }
            - { name: shared, mountPath: /globalfs, mountPropagation: Bidirectional }
            - { name: program, mountPath: /program, readOnly: true }
      volumes:
        - { name: config, secret: { secretName: globalfs, defaultMode: 256 } }
        - { name: shared, hostPath: { path: /var/lib/globalfs-csi, type: DirectoryOrCreate } }
        - { name: program, hostPath: { path: /var/lib/kubelet/globalfs, type: DirectoryOrCreate } }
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
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      serviceAccountName: globalfs-csi
      initContainers:
        - name: install
          image: globalfs
          command: [sh, -ec, "cp /usr/bin/globalfs /program/new; sync /program/new; mv /program/new /program/globalfs; globalfs reload || true"]
          securityContext: { privileged: true }
          volumeMounts: [{ name: program, mountPath: /program }, { name: shared, mountPath: /globalfs, mountPropagation: HostToContainer }]
      containers:
        - name: driver
          image: globalfs
          args: [csi, --endpoint=unix:///csi/csi.sock, --mount=/globalfs/mount, --node-id=$(NODE)]
          env: [{ name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
          # When the mount dies, the driver restarts once. Its sidecars then exit, and another machine's are elected.
          startupProbe:
            exec: { command: [globalfs, csi, --endpoint=unix:///csi/csi.sock, --mount=/globalfs/mount, --check] }
            periodSeconds: 5
            timeoutSeconds: 50
            failureThreshold: 100000
          livenessProbe:
            exec: { command: [globalfs, csi, --endpoint=unix:///csi/csi.sock, --mount=/globalfs/mount, --check] }
            timeoutSeconds: 50
          securityContext: { privileged: true }
          volumeMounts:
            - { name: config, mountPath: /etc/globalfs, readOnly: true }
            - { name: socket, mountPath: /csi }
            - { name: shared, mountPath: /globalfs, mountPropagation: HostToContainer }
            - { name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional }
        # With SELinux, only privileged containers can use the driver's socket.
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/csi.globalfs.io/csi.sock]
          securityContext: { privileged: true }
          volumeMounts: [{ name: socket, mountPath: /csi }, { name: registration, mountPath: /registration }]
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=5m]
          securityContext: { privileged: true }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=5m, --handle-volume-inuse-error=false]
          securityContext: { privileged: true }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=5m]
          securityContext: { privileged: true }
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - { name: config, secret: { secretName: globalfs, defaultMode: 256 } }
        - { name: socket, hostPath: { path: /var/lib/kubelet/plugins/csi.globalfs.io, type: DirectoryOrCreate } }
        - { name: shared, hostPath: { path: /var/lib/globalfs-csi, type: DirectoryOrCreate } }
        - { name: program, hostPath: { path: /var/lib/kubelet/globalfs, type: DirectoryOrCreate } }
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
  - { apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [update] }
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
