{{- if .Values.console.enabled }}
{{- $name := printf "%s-console" (include "sakia.name" .) }}
{{- $values := .Values.console }}
{{- $properties := include "sakia.consoleProperties" . }}
{{- $probe := printf "httpGet: {path: /health, port: http, scheme: %s}" (include "sakia.consoleScheme" .) }}
{{- /* The kubelet has no client certificate. */}}
{{- if contains "console.ssl.client.auth=required" $properties }}
{{- $probe = "tcpSocket: {port: http}" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
data:
  console.properties: |
    {{- $properties | trim | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
spec:
  selector:
    {{- include "sakia.selector" . | nindent 4 }}
    app.kubernetes.io/component: console
  ports:
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
spec:
  # Sessions and the history are in the memory of one process.
  replicas: 1
  selector:
    matchLabels:
      {{- include "sakia.selector" . | nindent 6 }}
      app.kubernetes.io/component: console
  template:
    metadata:
      labels:
        {{- include "sakia.selector" . | nindent 8 }}
        app.kubernetes.io/component: console
        {{- with $values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ $properties | sha256sum | quote }}
        {{- with $values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . | quote }}
        {{- end }}
      {{- end }}
      {{- with .Values.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: console
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [console, --command-config, /etc/sakia/config/console.properties]
          ports:
            - {name: http, containerPort: 8080}
          # The probes do not depend on the brokers, so the console stays reachable during an outage.
          livenessProbe:
            {{ $probe }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{ $probe }}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml $values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            # The console does not need io_uring.
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - {name: config, mountPath: /etc/sakia/config, readOnly: true}
            {{- range $index, $secret := $values.secrets }}
            - {name: secret-{{ $index }}, mountPath: /etc/sakia/secrets/{{ $secret }}, readOnly: true}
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
{{- end }}
