{{- if .Values.seccomp.installer.enabled }}
{{- $installer := .Values.seccomp.installer }}
{{- $namespace := $installer.namespace | default .Release.Namespace }}
{{- /* Releases with the same name in different namespaces may share the installer's namespace. */}}
{{- $name := printf "%s-seccomp-%s" (include "sakia.name" .) .Release.Namespace }}
{{- $profile := .Files.Get "files/seccomp.json" }}
{{- $labels := dict "app.kubernetes.io/component" "seccomp-installer" "sakia/namespace" .Release.Namespace }}
{{- $selector := merge $labels (include "sakia.selector" . | fromYaml) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
data:
  seccomp.json: |
    {{- $profile | trim | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml $selector | nindent 8 }}
      annotations:
        checksum/config: {{ $profile | sha256sum | quote }}
    spec:
      {{- include "sakia.podDefaults" . | nindent 6 }}
      # As the first process of a container, `sleep` ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      {{- with .Values.brokers.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with concat (.Values.brokers.tolerations | default list) (.Values.controllers.tolerations | default list) }}
      tolerations:
        {{- uniq . | toYaml | nindent 8 }}
      {{- end }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              {{- range $values := list .Values.brokers .Values.controllers }}
              - matchExpressions:
                  - key: {{ $.Values.zoneLabel | quote }}
                    operator: In
                    values:
                      {{- range $.Values.zones }}
                      - {{ .name | quote }}
                      {{- end }}
                  {{- range $key, $value := $values.nodeSelector }}
                  - {key: {{ $key | quote }}, operator: In, values: [{{ $value | quote }}]}
                  {{- end }}
              {{- end }}
      # Only this short-lived container runs as root and has the directory of the Kubernetes node.
      initContainers:
        - name: install
          {{- include "sakia.image" . | nindent 10 }}
          # The container runtime never reads a partial file.
          command: [sh, -c, 'cp /profile/seccomp.json "$0.$HOSTNAME" && mv "$0.$HOSTNAME" "$0"']
          args: [/host/{{ .Values.seccomp.localhostProfile }}]
          resources: &resources
            requests: {cpu: 1m, memory: 16Mi}
            limits: {memory: 64Mi}
          securityContext:
            {{- include "sakia.restrictions" . | nindent 12 }}
            seccompProfile: {type: RuntimeDefault}
            runAsNonRoot: false
            runAsUser: 0
          volumeMounts:
            - {name: profile, mountPath: /profile, readOnly: true}
            - {name: host, mountPath: /host}
      # The pod of a DaemonSet must keep running.
      containers:
        - name: idle
          {{- include "sakia.image" . | nindent 10 }}
          command: [sleep, infinity]
          resources: *resources
          securityContext:
            {{- include "sakia.restrictions" . | nindent 12 }}
            seccompProfile: {type: RuntimeDefault}
      volumes:
        - name: profile
          configMap:
            name: {{ $name }}
        - name: host
          hostPath: {path: {{ $installer.directory | quote }}, type: DirectoryOrCreate}
{{- end }}
