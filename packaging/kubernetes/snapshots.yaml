# See docs/kubernetes.md. Needs the cluster's snapshot controller and its resource definitions.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: { name: globalfs }
driver: csi.globalfs.io
deletionPolicy: Delete
