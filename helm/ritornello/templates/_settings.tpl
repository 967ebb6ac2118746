{{/*
The server's settings as environment variables: http.drain_ms is RITORNELLO_HTTP_DRAIN_MS. They
override the settings file in the image.
*/}}
{{- define "ritornello.settings" -}}
{{- $own := include "ritornello.ownSettings" . | fromYaml -}}
{{- range $group, $settings := .Values.settings -}}
{{- range $name, $value := $settings -}}
{{- if hasKey (get $own $group | default dict) $name -}}
{{- fail (printf "settings.%s.%s is set by the chart; remove it from your values" $group $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $defaults := dict "node" (dict "cluster_id" (include "ritornello.clusterId" .)) -}}
{{- if .Values.backup.s3 -}}
{{- $_ := set $defaults "operation" (dict "backup_age_max_ms" (mul 26 3600 1000)) -}}
{{- end -}}
{{- range $group, $settings := mergeOverwrite $defaults (deepCopy .Values.settings) $own -}}
{{- range $name, $value := $settings }}
{{- if ne (toString $value) "" }}
- name: {{ printf "RITORNELLO_%s_%s" $group $name | upper }}
  {{- if kindIs "map" $value }}
  valueFrom: {{ toJson $value }}
  {{- else if kindIs "slice" $value }}
  value: {{ join "," $value | quote }}
  {{- else if kindIs "float64" $value }}
  value: {{ int64 $value | quote }}
  {{- else }}
  value: {{ $value | quote }}
  {{- end }}
{{- end }}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "ritornello.clusterId" -}}
{{ .Values.settings.node.cluster_id | default (include "ritornello.fullname" .) }}
{{- end -}}

{{/* Settings that the chart derives from other values. */}}
{{- define "ritornello.ownSettings" -}}
{{- $hasTls := include "ritornello.tlsSecret" . | empty | not -}}
{{- $hasPeerTls := include "ritornello.peerTlsSecret" . | empty | not -}}
node:
  id: {fieldRef: {fieldPath: metadata.name}}
  data_directory: /data/node
  peers: {configMapKeyRef: {name: {{ include "ritornello.fullname" . }}-members, key: peers}}
  bind: "[::]:7600"
  cluster_secret_file: /etc/ritornello/secrets/cluster-secret
  tls_certificate_file: {{ $hasPeerTls | ternary "/etc/ritornello/peer-tls/tls.crt" "" | quote }}
  tls_key_file: {{ $hasPeerTls | ternary "/etc/ritornello/peer-tls/tls.key" "" | quote }}
  tls_authority_file: {{ $hasPeerTls | ternary "/etc/ritornello/peer-tls/ca.crt" "" | quote }}
  insecure: false
  standby: {{ (.Values.standby).voters | empty | ternary "" "true" | quote }}
http:
  bind: "[::]:7601"
  tokens_file: /etc/ritornello/secrets/tokens.toml
  tls_certificate_file: {{ $hasTls | ternary "/etc/ritornello/tls/tls.crt" "" | quote }}
  tls_key_file: {{ $hasTls | ternary "/etc/ritornello/tls/tls.key" "" | quote }}
  insecure: {{ not $hasTls }}
{{- end -}}

{{/* Time for a pod to stop, see docs/operations.md. */}}
{{- define "ritornello.gracePeriodSeconds" -}}
{{- range list "http.drain_ms" "http.leave_min_ms" "node.stop_timeout_ms" -}}
{{- $path := splitList "." . -}}
{{- if not (hasKey (get $.Values.settings (first $path)) (last $path)) -}}
{{- fail (printf "settings.%s is null; set a number, or remove it from your values" .) -}}
{{- end -}}
{{- end -}}
{{- $http := .Values.settings.http -}}
{{- $ms := add (max $http.drain_ms $http.leave_min_ms) (mul 2 .Values.settings.node.stop_timeout_ms) 10000 -}}
{{- div (add $ms 999) 1000 -}}
{{- end -}}
