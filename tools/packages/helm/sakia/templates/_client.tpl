{{/*
The ConfigMap and the Deployment of a client of the cluster, which is the console or the rebalancer. Takes `root`,
`component`, its `properties`, the `args` of `sakia`, and further fields of the `container`.
*/}}
{{- define "sakia.client" -}}
{{- $root := .root -}}
{{- $name := printf "%s-%s" (include "sakia.name" $root) .component -}}
{{- $values := get $root.Values .component -}}
{{- $hasHttpToken := contains "${dir:/etc/sakia/http:" .properties -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" $root | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
data:
  {{ .component }}.properties: |
    {{- .properties | trim | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" $root | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
spec:
  # The console keeps its sessions and its history in memory, and the rebalancer takes one step at a time.
  replicas: 1
  selector:
    matchLabels:
      {{- include "sakia.selector" $root | nindent 6 }}
      app.kubernetes.io/component: {{ .component }}
  template:
    metadata:
      labels:
        {{- include "sakia.selector" $root | nindent 8 }}
        app.kubernetes.io/component: {{ .component }}
        {{- with $values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ .properties | sha256sum | quote }}
        {{- with $values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "sakia.podDefaults" $root | nindent 6 }}
      {{- with $values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: {{ .component }}
          {{- include "sakia.image" $root | nindent 10 }}
          {{- $file := printf "/etc/sakia/config/%s.properties" .component }}
          args: {{ concat .args (list "--command-config" $file) | toJson }}
          {{- with .container }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          resources:
            {{- toYaml $values.resources | nindent 12 }}
          securityContext:
            {{- include "sakia.restrictions" $root | nindent 12 }}
            # A client does not need io_uring.
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - {name: config, mountPath: /etc/sakia/config, readOnly: true}
            {{- range $index, $secret := $values.secrets }}
            - {name: secret-{{ $index }}, mountPath: /etc/sakia/secrets/{{ $secret }}, readOnly: true}
            {{- end }}
            {{- if $hasHttpToken }}
            - {name: http, mountPath: /etc/sakia/http, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- range $index, $secret := $values.secrets }}
        - name: secret-{{ $index }}
          secret:
            secretName: {{ $secret | quote }}
        {{- end }}
        {{- if $hasHttpToken }}
        - name: http
          secret:
            secretName: {{ $root.Values.http.tokenSecret | quote }}
        {{- end }}
{{- end }}
