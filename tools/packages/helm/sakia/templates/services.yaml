# The bootstrap address.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sakia.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
spec:
  {{- include "sakia.ipFamilyPolicy" . | nindent 2 }}
  selector:
    {{- include "sakia.selector" . | nindent 4 }}
    app.kubernetes.io/component: broker
  ports:
    - {name: client, port: 9092, targetPort: client}
{{- range $role := list "broker" "controller" }}
---
# The DNS names of the pods. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sakia.name" $ }}-{{ $role }}s
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
spec:
  clusterIP: None
  {{- include "sakia.ipFamilyPolicy" $ | nindent 2 }}
  publishNotReadyAddresses: true
  selector:
    {{- include "sakia.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
  ports:
    {{- if eq $role "broker" }}
    - {name: client, port: 9092, targetPort: client}
    - {name: internal, port: 9094, targetPort: internal}
    {{- else }}
    - {name: controller, port: 9093, targetPort: controller}
    {{- end }}
    - {name: http, port: 9644, targetPort: http}
{{- end }}
