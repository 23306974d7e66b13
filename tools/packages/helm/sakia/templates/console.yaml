{{- if .Values.console.enabled }}
{{- $properties := include "sakia.consoleProperties" . }}
{{- /* The probes do not depend on the brokers, so the console stays reachable during an outage. */}}
{{- $probe := dict "httpGet" (dict "path" "/health" "port" "http" "scheme" (include "sakia.consoleScheme" .)) }}
{{- /* The kubelet has no client certificate. */}}
{{- if contains "console.ssl.client.auth=required" $properties }}
{{- $probe = dict "tcpSocket" (dict "port" "http") }}
{{- end }}
{{- $container := dict
  "ports" (list (dict "name" "http" "containerPort" 8080))
  "livenessProbe" (merge (dict "periodSeconds" 10 "timeoutSeconds" 5 "failureThreshold" 6) $probe)
  "readinessProbe" (merge (dict "periodSeconds" 5 "timeoutSeconds" 5) $probe)
}}
{{- include "sakia.client" (dict
  "root" . "component" "console" "properties" $properties "args" (list "console") "container" $container
) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sakia.name" . }}-console
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
spec:
  {{- include "sakia.ipFamilyPolicy" . | nindent 2 }}
  selector:
    {{- include "sakia.selector" . | nindent 4 }}
    app.kubernetes.io/component: console
  ports:
    - {name: http, port: 8080, targetPort: http}
{{- end }}
