{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "sakia.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "sakia.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9093}, {port: 9094}]
      from:
        - podSelector:
            matchLabels:
              {{- include "sakia.selector" . | nindent 14 }}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [broker, controller]}
    - ports: [{port: 9092}]
      from:
        - podSelector:
            matchLabels:
              {{- include "sakia.selector" . | nindent 14 }}
    {{- /* A rule without peers would admit everybody, so an empty list gets no rule. */}}
    {{- range $port, $peers := dict "9092" $policy.clients "9644" $policy.monitoring "8080" $policy.console }}
    {{- with $peers }}
    - ports: [{port: {{ $port }}}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- end }}
    {{- if .Values.external.enabled }}
    - ports: [{port: 9095}]
      {{- with .Values.external.sourceRanges }}
      from:
        {{- range . }}
        - ipBlock: {cidr: {{ . | quote }}}
        {{- end }}
      {{- end }}
    {{- end }}
{{- end }}
