{{- /*
A pod cannot read the labels of its Kubernetes node, so each zone has its own StatefulSets, which are bound to that
zone. Their ordinals begin at the zone's first node ID, so that the ordinal of a pod is its node ID.
*/ -}}
{{- $name := include "sakia.name" . }}
{{- range $role := list "controller" "broker" }}
{{- $values := get $.Values (printf "%ss" $role) }}
{{- $isBroker := eq $role "broker" }}
{{- $context := dict "root" $ "role" $role }}
{{- $scheme := include "sakia.scheme" $context }}
{{- $host := printf "$(POD_NAME).%s-%ss.%s" $name $role (include "sakia.domain" $) }}
{{- $external := and $isBroker $.Values.external.enabled }}
{{- /* The claims are data, data-2, ..., and their mount points /var/lib/sakia, /var/lib/sakia-2, ... */}}
{{- $driveSuffixes := list }}
{{- $logDirs := list }}
{{- range $index := until (int ($values.storage.drives | default 1)) }}
{{- $suffix := ternary "" (printf "-%d" (add1 $index)) (eq $index 0) }}
{{- $driveSuffixes = append $driveSuffixes $suffix }}
{{- $logDirs = append $logDirs (printf "/var/lib/sakia%s/data" $suffix) }}
{{- end }}
{{- range $zone := $.Values.zones }}
{{- $replicas := int (get $zone (printf "%ss" $role)) }}
{{- if $replicas }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ $role }}-zone{{ $zone.number }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "sakia.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
spec:
  serviceName: {{ $name }}-{{ $role }}s
  replicas: {{ $replicas }}
  ordinals:
    start: {{ mul $zone.number (ternary 100 10 $isBroker) }}
  # A node may need the others to become ready, so they must not wait for each other.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ $.Values.updateStrategy }}
  selector:
    matchLabels:
      {{- include "sakia.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $role }}
      sakia/zone: {{ $zone.name | quote }}
  template:
    metadata:
      labels:
        {{- include "sakia.selector" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $role }}
        sakia/zone: {{ $zone.name | quote }}
        {{- with $values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ include "sakia.properties" $context | sha256sum | quote }}
        {{- with $values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- if $isBroker }}
      serviceAccountName: {{ include "sakia.serviceAccount" $ }}
      {{- end }}
      {{- include "sakia.podDefaults" $ | nindent 6 }}
      terminationGracePeriodSeconds: {{ int $values.terminationGracePeriodSeconds }}
      {{- with $values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with $values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: {{ $.Values.zoneLabel | quote }}
                    operator: In
                    values: [{{ $zone.name | quote }}]
        podAntiAffinity:
          {{- $peers := set (include "sakia.selector" $ | fromYaml) "app.kubernetes.io/component" $role }}
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $peers) }}
          {{- if eq $.Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 12 }}
          {{- end }}
      containers:
        - name: sakia
          {{- include "sakia.image" $ | nindent 10 }}
          args: [server, --config, /etc/sakia/config/{{ $role }}.properties]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: SAKIA_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # Unlike the ConfigMap, a variable cannot change without the pod's mounts.
            - name: SAKIA_LOG_DIRS
              value: {{ join "," $logDirs }}
            {{- if $isBroker }}
            - name: SAKIA_BROKER_RACK
              value: {{ $zone.name | quote }}
            {{- $advertised := printf "CLIENT://%[1]s:9092,INTERNAL://%[1]s:9094" $host }}
            {{- if $external }}
            - name: HOST_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            {{- /* A broker's ID has three digits, so appending it to the thousands adds it to the base. */}}
            {{- $nodePort := printf "%d$(SAKIA_NODE_ID)" (div $.Values.external.nodePortBase 1000) }}
            {{- $port := ternary $nodePort "9095" (eq $.Values.external.type "NodePort") }}
            {{- $externalHost := $.Values.external.host | default "$(HOST_IP)" }}
            {{- $advertised = printf "%s,EXTERNAL://%s:%s" $advertised $externalHost $port }}
            {{- end }}
            - name: SAKIA_ADVERTISED_LISTENERS
              value: {{ $advertised }}
            # The address for commands that run in the pod. Unlike the loopback address, it is in the certificate.
            - name: SAKIA_BOOTSTRAP_SERVER
              value: {{ $host }}:9092
            {{- else }}
            - name: SAKIA_ADVERTISED_LISTENERS
              value: CONTROLLER://{{ $host }}:9093
            {{- end }}
            {{- with $.Values.http.tokenSecret }}
            - name: SAKIA_HTTP_AUTH_TOKEN
              valueFrom:
                secretKeyRef:
                  name: {{ . | quote }}
                  key: token
            {{- end }}
            {{- with $values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- $firstStart := dict "configMapRef" (dict "name" (printf "%s-first-start" $name) "optional" true) }}
          {{- with concat (ternary (list) (list $firstStart) $isBroker) ($values.envFrom | default list) }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            {{- if $isBroker }}
            - {name: client, containerPort: 9092}
            - {name: internal, containerPort: 9094}
            {{- if $external }}
            - {name: external, containerPort: 9095}
            {{- end }}
            {{- else }}
            - {name: controller, containerPort: 9093}
            {{- end }}
            - {name: http, containerPort: 9644}
          # The startup and liveness probes do not depend on other nodes, so an outage causes no restarts.
          startupProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: {{ div $values.startupSeconds 5 }}
          livenessProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml $values.resources | nindent 12 }}
          securityContext:
            {{- include "sakia.restrictions" $ | nindent 12 }}
            seccompProfile:
              {{- with $.Values.seccomp.localhostProfile }}
              type: Localhost
              localhostProfile: {{ . | quote }}
              {{- else }}
              type: RuntimeDefault
              {{- end }}
          volumeMounts:
            {{- range $driveSuffixes }}
            - {name: data{{ . }}, mountPath: /var/lib/sakia{{ . }}}
            {{- end }}
            - {name: config, mountPath: /etc/sakia/config, readOnly: true}
            {{- range $index, $secret := $.Values.secrets }}
            - {name: secret-{{ $index }}, mountPath: /etc/sakia/secrets/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- range $index, $secret := $.Values.secrets }}
        - name: secret-{{ $index }}
          secret:
            secretName: {{ $secret | quote }}
        {{- end }}
  volumeClaimTemplates:
    {{- range $driveSuffixes }}
    - metadata:
        name: data{{ . }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ $values.storage.size }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
