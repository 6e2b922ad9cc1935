{{- /*
A rollback renders no template, so guard.yaml cannot keep it from stopping voters, and a hook that fails would leave the release
pending. So the API server checks: another revision may have fewer servers only if it was rendered for the very StatefulSet that it changes.
*/}}
{{- $choice := .Values.servers.rollbackGuard }}
{{- $isWanted := ternary $choice .Values.driver.enabled (kindIs "bool" $choice) }}
{{- if and $isWanted (int .Values.servers.count) (.Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy") }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: globalfs-{{ .Release.Namespace }} }
spec:
  matchConstraints:
    namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: {{ quote .Release.Namespace }} } }
    resourceRules: [{ apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], resourceNames: [globalfs], operations: [UPDATE] }]
  variables:
    - { name: revision, expression: "oldObject.metadata.?annotations['globalfs.io/revision'].orValue('')" }
  validations:
    - expression: >-
        object.spec.replicas >= oldObject.spec.replicas
        || object.metadata.?annotations['globalfs.io/revision'].orValue('') == variables.revision
        || object.metadata.?annotations['globalfs.io/scales-down-generation'].orValue('') == string(oldObject.metadata.generation)
      messageExpression: >-
        'that revision has fewer servers, which can cost the quorum. Run `helm rollback -n {{ .Release.Namespace }} {{ .Release.Name }} '
        + variables.revision + '` to undo the rest of this rollback, and then set the older values with `helm upgrade`'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: globalfs-{{ .Release.Namespace }} }
spec: { policyName: globalfs-{{ .Release.Namespace }}, validationActions: [Deny] }
{{- end }}
