# A base for your own kustomization, which adds the image, the secret and the region: see docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [globalfs.yaml]
