{{- /*
The controllers may found a cluster only from the installation until one of them is ready. Pods outlive their volumes
and restart without Helm, so the permission is in a ConfigMap, from which they read variables at every start.

The Deployment withdraws it by adding a SAKIA_ variable, which takes precedence over the KAFKA_ one. Applying the same
manifests again would undo a change or a deletion, but not an addition. The next upgrade removes all of this.
*/ -}}
{{- $cluster := include "sakia.name" . }}
{{- $name := printf "%s-first-start" $cluster }}
{{- $withdrawal := "SAKIA_CONTROLLER_QUORUM_FOUNDING_ENABLE" }}
{{- $existing := (lookup "v1" "ConfigMap" .Release.Namespace $name).data }}
{{- $isPending := or .Release.IsInstall (and $existing (not (hasKey $existing $withdrawal))) }}
{{- $properties := include "sakia.properties" (dict "root" . "role" "controller") }}
{{- if and $isPending (not (regexMatch "(?m)^controller\\.quorum\\.founding\\.enable=" $properties)) }}
{{- $statefulSets := list }}
{{- range .Values.zones }}
{{- if .controllers }}
{{- $statefulSets = append $statefulSets (printf "%s-controller-zone%d" $cluster (int .number)) }}
{{- end }}
{{- end }}
{{- $labels := set (include "sakia.labels" . | fromYaml) "app.kubernetes.io/component" "first-start" }}
{{- $metadata := dict "name" $name "namespace" .Release.Namespace "labels" $labels | toJson }}
{{- $selector := set (include "sakia.selector" . | fromYaml) "app.kubernetes.io/component" "first-start" }}
apiVersion: v1
kind: ConfigMap
metadata: {{ $metadata }}
data:
  KAFKA_CONTROLLER_QUORUM_FOUNDING_ENABLE: "true"
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: {{ toJson $statefulSets }}, verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
# The finished pod of a Job would make `kubectl wait pod --all --for condition=Ready` fail.
apiVersion: apps/v1
kind: Deployment
metadata: {{ $metadata }}
spec:
  replicas: 1
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ toJson $selector }}
    spec:
      {{- $defaults := include "sakia.podDefaults" . | fromYaml }}
      {{- set $defaults "automountServiceAccountToken" true | toYaml | nindent 6 }}
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: 1
      nodeSelector: {{ toJson .Values.controllers.nodeSelector }}
      tolerations: {{ toJson .Values.controllers.tolerations }}
      containers:
        - name: first-start
          {{- include "sakia.image" . | nindent 10 }}
          command:
            - sh
            - -c
            - {{ .Files.Get "files/first-start.sh" | toJson }}
          args: {{ concat (list "first-start" .Release.Namespace $name $withdrawal) $statefulSets | toJson }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 64Mi}
          securityContext:
            {{- include "sakia.restrictions" . | nindent 12 }}
            seccompProfile:
              type: RuntimeDefault
{{- end }}
