{{- if .Values.rebalancer.enabled }}
{{- $properties := include "sakia.clientProperties" (dict "root" . "component" "rebalancer" "defaults" dict) }}
{{- $args := concat (list "cluster" "rebalance" "--watch") .Values.rebalancer.args }}
{{- include "sakia.client" (dict "root" . "component" "rebalancer" "properties" $properties "args" $args) }}
{{- end }}
