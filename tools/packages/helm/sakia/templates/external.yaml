{{- if .Values.external.enabled }}
{{- $name := include "sakia.name" . }}
{{- $external := .Values.external }}
{{- /* Each Service has a name, an offset from `nodePortBase` and, except for the first, the ID of its broker. */}}
{{- $services := list (dict "name" (printf "%s-bootstrap" $name) "offset" 92) }}
{{- range $zone := .Values.zones }}
{{- range $index := until (int $zone.brokers) }}
{{- $id := add (mul $zone.number 100) $index }}
{{- $pod := printf "%s-broker-zone%d-%d" $name (int $zone.number) $id }}
{{- $services = append $services (dict "name" $pod "offset" $id "id" $id) }}
{{- end }}
{{- end }}
{{- range $service := $services }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $service.name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" $ | nindent 4 }}
  {{- with $external.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ $key | quote }}: {{ $value | replace "$(POD_NAME)" $service.name | quote }}
    {{- end }}
  {{- end }}
spec:
  type: {{ $external.type }}
  {{- include "sakia.ipFamilyPolicy" $ | nindent 2 }}
  # Traffic takes no detour through a Kubernetes node in another zone, and the broker sees the client's address.
  externalTrafficPolicy: Local
  {{- if and (eq $external.type "LoadBalancer") $external.sourceRanges }}
  loadBalancerSourceRanges: {{ toJson $external.sourceRanges }}
  {{- end }}
  selector:
    {{- include "sakia.selector" $ | nindent 4 }}
    app.kubernetes.io/component: broker
  {{- with $service.id }}
    apps.kubernetes.io/pod-index: {{ . | quote }}
  # The cluster's metadata decides when clients use this broker.
  publishNotReadyAddresses: true
  {{- end }}
  ports:
    - name: external
      port: 9095
      targetPort: external
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ add $external.nodePortBase $service.offset }}
      {{- end }}
{{- end }}
{{- end }}
