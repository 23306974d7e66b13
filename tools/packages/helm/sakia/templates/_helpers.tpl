{{/* The prefix of all names. It leaves room for "-controller-zone1" within the 52 characters of a StatefulSet. */}}
{{- define "sakia.name" -}}
{{- $name := ternary .Release.Name (printf "%s-sakia" .Release.Name) (contains "sakia" .Release.Name) -}}
{{- if or (gt (len $name) 35) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) -}}
{{- fail (printf "the name %s must begin with a letter, have no dots and have at most 35 characters" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "sakia.selector" -}}
app.kubernetes.io/name: sakia
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "sakia.labels" -}}
{{ include "sakia.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The DNS domain of the cluster's Services. */}}
{{- define "sakia.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The Prometheus job of the cluster. */}}
{{- define "sakia.job" -}}
sakia/{{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}

{{- define "sakia.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary (include "sakia.name" .) "default" .Values.serviceAccount.create) }}
{{- end }}

{{- define "sakia.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* The fields that the specs of all pods have. */}}
{{- define "sakia.podDefaults" -}}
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
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that the security contexts of all containers have. */}}
{{- define "sakia.restrictions" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* With PreferDualStack, a Service gets each address family that Kubernetes has, even if that is only IPv6. */}}
{{- define "sakia.ipFamilyPolicy" -}}
ipFamilyPolicy: {{ if .Values.ipv6 }}PreferDualStack{{ else }}SingleStack{{ end }}
{{- end }}

{{/* Not empty if a listener admits peers that have not authenticated. Takes `root` and `listener`. */}}
{{- define "sakia.isAnonymous" -}}
{{- $values := .root.Values -}}
{{- $protocol := get $values.listeners .listener -}}
{{- $nodes := ternary $values.controllers $values.brokers (eq .listener "controller") -}}
{{- $config := merge (dict) ($nodes.config | default dict) ($values.config | default dict) -}}
{{- $key := printf "listener.name.%s.ssl.client.auth" .listener -}}
{{- $clientAuth := get $config $key | default (get $config "ssl.client.auth") -}}
{{- if or (eq $protocol "PLAINTEXT") (and (eq $protocol "SSL") (ne $clientAuth "required")) }}true{{ end -}}
{{- end }}

{{- define "sakia.isExternalAnonymous" -}}
{{ include "sakia.isAnonymous" (dict "root" . "listener" "external") }}
{{- end }}

{{/* The listeners between the nodes through which a peer could avoid the protection of the client listener. */}}
{{- define "sakia.openListeners" -}}
{{- $protocols := .Values.listeners -}}
{{- $isClientAnonymous := include "sakia.isAnonymous" (dict "root" . "listener" "client") -}}
{{- $open := list -}}
{{- range $listener := list "internal" "controller" -}}
  {{- $isAnonymous := include "sakia.isAnonymous" (dict "root" $ "listener" $listener) -}}
  {{- $isPlaintext := eq (get $protocols $listener) "PLAINTEXT" -}}
  {{- if or (and $isAnonymous (not $isClientAnonymous)) (and $isPlaintext (ne $protocols.client "PLAINTEXT")) -}}
    {{- $open = append $open (printf "listeners.%s" $listener) -}}
  {{- end -}}
{{- end -}}
{{- join " and " $open -}}
{{- end }}

{{/* HTTP or HTTPS. Takes `root` and `role`. */}}
{{- define "sakia.scheme" -}}
{{ ternary "HTTPS" "HTTP" (regexMatch "(?m)^http\\.ssl\\." (include "sakia.properties" .)) }}
{{- end }}

{{/* Checks what values.schema.json cannot express. */}}
{{- define "sakia.validate" -}}
{{- $names := list -}}
{{- $numbers := list -}}
{{- $brokers := 0 -}}
{{- $controllers := 0 -}}
{{- range .Values.zones -}}
  {{- $names = append $names .name -}}
  {{- $numbers = append $numbers (int .number) -}}
  {{- $brokers = add $brokers .brokers -}}
  {{- $controllers = add $controllers .controllers -}}
  {{- if and .walUrl $.Values.wal.url -}}
    {{- fail "set either wal.url or the walUrl of the zones, not both" -}}
  {{- end -}}
{{- end -}}
{{- if or (ne (len (uniq $names)) (len $names)) (ne (len (uniq $numbers)) (len $numbers)) -}}
  {{- fail "each zone needs its own name and its own number" -}}
{{- end -}}
{{- if not (has (int $controllers) (list 1 3 5)) -}}
  {{- fail (printf "the zones have %d controllers in total, but a quorum needs 1, 3 or 5" $controllers) -}}
{{- end -}}
{{- if eq (int $brokers) 0 -}}
  {{- fail "at least one zone needs a broker" -}}
{{- end -}}
{{- $open := include "sakia.openListeners" . -}}
{{- if and $open (not .Values.networkPolicy.enabled) -}}
  {{- $fix := "use SASL or SSL with ssl.client.auth=required there too, or set networkPolicy.enabled" -}}
  {{- fail (printf "listeners.client is secured, but every pod could use %s instead; %s" $open $fix) -}}
{{- end -}}
{{- $external := .Values.external -}}
{{- if and $external.enabled (not .Values.listeners.external) -}}
  {{- fail "external.enabled needs a security protocol; set listeners.external, for example to SASL_SSL" -}}
{{- end -}}
{{- if and $external.enabled (eq $external.type "LoadBalancer") -}}
  {{- if not (regexMatch "\\$\\((POD_NAME|SAKIA_NODE_ID)\\)" $external.host) -}}
    {{- fail "each load balancer needs its own name; set external.host, for example to $(POD_NAME).example.com" -}}
  {{- end -}}
  {{- if and (include "sakia.isExternalAnonymous" .) (not $external.sourceRanges) -}}
    {{- fail "a load balancer can be public; use SASL_SSL in listeners.external, or set external.sourceRanges" -}}
  {{- end -}}
{{- end -}}
{{- /* A load balancer has a NodePort too, and its source ranges do not apply to that. */ -}}
{{- $needsPolicy := or (eq $external.type "NodePort") (include "sakia.isExternalAnonymous" .) -}}
{{- if and $external.enabled $external.sourceRanges $needsPolicy -}}
  {{- if not .Values.networkPolicy.enabled -}}
    {{- fail "only a NetworkPolicy can apply external.sourceRanges to a NodePort; set networkPolicy.enabled" -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.seccomp.installer.enabled (not (regexMatch "^\\w[\\w.-]*$" .Values.seccomp.localhostProfile)) -}}
  {{- fail "seccomp.installer needs a file name without a directory in seccomp.localhostProfile, such as sakia.json" -}}
{{- end -}}
{{- end }}

{{/* The properties file of all nodes of a role. Takes `root` and `role`. */}}
{{- define "sakia.properties" -}}
{{- $values := .root.Values -}}
{{- $name := include "sakia.name" .root -}}
{{- $domain := include "sakia.domain" .root -}}

{{- /* Brokers identify a bucket by its position, so the order must not depend on that of `zones`. */ -}}
{{- $voters := list -}}
{{- $buckets := list -}}
{{- $brokers := 0 -}}
{{- range $number := until 10 -}}
  {{- range $zone := $values.zones -}}
    {{- if eq (int $zone.number) $number -}}
      {{- $brokers = add $brokers $zone.brokers -}}
      {{- range $index := until (int $zone.controllers) -}}
        {{- $id := add (mul $number 10) $index -}}
        {{- $pod := printf "%s-controller-zone%d-%d" $name $number $id -}}
        {{- $voters = append $voters (printf "%d@%s.%s-controllers.%s:9093" $id $pod $name $domain) -}}
      {{- end -}}
      {{- with $zone.walUrl -}}
        {{- $buckets = append $buckets (printf "%s=%s" $zone.name .) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $replicas := min 3 $brokers -}}
{{- $minIsr := ternary 2 1 (eq (int $replicas) 3) -}}
{{- $walUrl := $values.wal.url | default (join "," $buckets) -}}
{{- $protocols := list -}}
{{- range $listener := list "client" "internal" "controller" "external" -}}
  {{- if or (ne $listener "external") (and $values.external.enabled (eq $.role "broker")) -}}
    {{- $protocols = append $protocols (printf "%s:%s" (upper $listener) (get $values.listeners $listener)) -}}
  {{- end -}}
{{- end -}}

{{- $config := dict
  "process.roles" .role
  "controller.quorum.voters" (join "," $voters)
  "listener.security.protocol.map" (join "," $protocols)
  "http.host" (ternary "0.0.0.0" "::" (empty $values.ipv6))
  "http.port" 9644
  "io.driver" (ternary "auto" "io_uring" (empty $values.seccomp.localhostProfile))
  "config.providers" "env,dir"
  "config.providers.env.class" "org.apache.kafka.common.config.provider.EnvVarConfigProvider"
  "config.providers.dir.class" "org.apache.kafka.common.config.provider.DirectoryConfigProvider"
  "default.replication.factor" $replicas
  "min.insync.replicas" $minIsr
-}}
{{- if $values.tieredStorage.url -}}
  {{- $_ := set $config "remote.log.storage.system.enable" true -}}
{{- end -}}
{{- if eq .role "controller" -}}
  {{- $_ := set $config "listeners" "CONTROLLER://:9093" -}}
{{- else -}}
  {{- $config = merge $config (dict
    "listeners" (print "CLIENT://:9092,INTERNAL://:9094" (ternary ",EXTERNAL://:9095" "" $values.external.enabled))
    "inter.broker.listener.name" "INTERNAL"
    "offsets.topic.replication.factor" $replicas
    "remote.log.metadata.topic.replication.factor" $replicas
    "transaction.state.log.replication.factor" $replicas
    "transaction.state.log.min.isr" $minIsr
  ) -}}
  {{- /* A pod without a CPU limit runs in the kubelet's shared pool, which looks like an exclusive cpuset to it. */ -}}
  {{- if not (($values.brokers.resources).limits).cpu -}}
    {{- $_ := set $config "shard.cpus" "none" -}}
  {{- end -}}
  {{- if $walUrl -}}
    {{- $_ := set $config "remote.wal.storage.url" $walUrl -}}
  {{- end -}}
  {{- with $values.tieredStorage.url -}}
    {{- $_ := set $config "remote.log.storage.url" . -}}
  {{- end -}}
{{- end -}}
{{- range $overrides := list $values.config (get $values (printf "%ss" .role)).config -}}
  {{- range $key, $value := $overrides -}}
    {{- $_ := set $config $key $value -}}
  {{- end -}}
{{- end -}}
{{- include "sakia.formatProperties" $config -}}
{{- end }}

{{/* The properties file of the console or the rebalancer. Takes `root`, `component` and further `defaults`. */}}
{{- define "sakia.clientProperties" -}}
{{- $name := include "sakia.name" .root -}}
{{- $domain := include "sakia.domain" .root -}}

{{- /* Unlike the bootstrap Service, the name of a pod also leads to a broker that is not ready. */ -}}
{{- $brokers := list -}}
{{- range .root.Values.zones -}}
  {{- if .brokers -}}
    {{- $pod := printf "%s-broker-zone%d-%d" $name (int .number) (mul .number 100) -}}
    {{- $brokers = append $brokers (printf "%s.%s-brokers.%s:9092" $pod $name $domain) -}}
  {{- end -}}
{{- end -}}

{{- $config := merge (dict
  "bootstrap.servers" (join "," (sortAlpha $brokers))
  "security.protocol" .root.Values.listeners.client
  "config.providers" "dir"
  "config.providers.dir.class" "org.apache.kafka.common.config.provider.DirectoryConfigProvider"
) .defaults -}}
{{- range $key, $value := (get .root.Values .component).config -}}
  {{- $_ := set $config $key $value -}}
{{- end -}}
{{- $properties := include "sakia.formatProperties" $config -}}
{{- $protocol := get $config "security.protocol" | upper -}}
{{- if and (hasPrefix "SASL" $protocol) (not (regexMatch "(?m)^sasl\\." $properties)) -}}
  {{- $fix := printf "add them, or set %s.enabled to false" .component -}}
  {{- fail (printf "the %[1]s needs its own sasl.* keys in %[1]s.config; %[2]s" .component $fix) -}}
{{- end -}}
{{- $properties -}}
{{- end }}

{{/* The properties file of the console. */}}
{{- define "sakia.consoleProperties" -}}
{{- $service := printf "%s-console" (include "sakia.name" .) -}}
{{- $defaults := dict
  "console.listen" (ternary "0.0.0.0:8080" "[::]:8080" (empty .Values.ipv6))
  "console.allowed.hosts"
    (printf "%[1]s.%[2]s,%[1]s.%[2]s.svc,%[1]s.%[3]s" $service .Release.Namespace (include "sakia.domain" .))
-}}
{{- $context := dict "root" . "component" "console" "defaults" $defaults -}}
{{- $properties := include "sakia.clientProperties" $context -}}
{{- $isProtected := regexMatch "(?m)^console\\.(auth\\.token=.|ssl\\.client\\.auth=required)" $properties -}}

{{- /* The console shows the names that the nodes' token protects. Scrapers have it, so it unlocks no records. */ -}}
{{- if not (or $isProtected (regexMatch "(?mi)^security\\.protocol=SASL" $properties)) -}}
  {{- if .Values.http.tokenSecret -}}
    {{- $_ := set $defaults "console.auth.token" "${dir:/etc/sakia/http:token}" -}}
    {{- $_ := set $defaults "console.records" "none" -}}
  {{- else if regexMatch "(?m)^http\\.auth\\.token=." (include "sakia.properties" (dict "root" . "role" "broker")) -}}
    {{- fail "the nodes have a token, but the console has none; set console.auth.token in console.config" -}}
  {{- end -}}
  {{- $properties = include "sakia.clientProperties" $context -}}
{{- end -}}

{{- /* The console would not start in this case. */ -}}
{{- $hasKeystore := regexMatch "(?m)^ssl\\.(keystore|key)\\." $properties -}}
{{- if and (regexMatch "(?mi)^security\\.protocol=SSL$" $properties) $hasKeystore (not $isProtected) -}}
  {{- fail "all visitors would act with the console's certificate; set console.auth.token in console.config" -}}
{{- end -}}
{{- $hasLogins := regexMatch "(?mi)^security\\.protocol=SASL" $properties -}}
{{- $hasCertificate := and (regexMatch "(?mi)^security\\.protocol=SSL$" $properties) $hasKeystore -}}
{{- $isEncrypted := regexMatch "(?mi)^console\\.(ssl\\.|plain\\.http\\.enable=true)" $properties -}}
{{- if and (or $hasLogins $hasCertificate) (not $isEncrypted) -}}
  {{- $fix := "set console.ssl.* in console.config, or console.plain.http.enable if a proxy encrypts" -}}
  {{- fail (printf "visitors of the console would send their passwords unencrypted; %s" $fix) -}}
{{- end -}}
{{- $properties -}}
{{- end }}

{{/* HTTP or HTTPS. */}}
{{- define "sakia.consoleScheme" -}}
{{ ternary "HTTPS" "HTTP" (regexMatch "(?m)^console\\.ssl\\." (include "sakia.consoleProperties" .)) }}
{{- end }}

{{/* Formats a dictionary as a properties file. */}}
{{- define "sakia.formatProperties" -}}
{{- /* Helm reads numbers as floats, and only toJson prints a large one without an exponent. */ -}}
{{- range $key, $value := . -}}
{{- $text := ternary (toString $value) (toJson $value) (kindIs "string" $value) -}}
{{ $key }}={{ $text | replace "\\" "\\\\" | replace "\n" "\\n" }}
{{ end -}}
{{- end }}
