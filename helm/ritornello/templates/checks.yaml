{{- /* Refuses inconsistent values. Renders nothing. */}}
{{- range $given, $needed := dict
  "backup.existingClaim" "backup.schedule"
  "backup.s3" "backup.schedule"
  "ingress.className" "ingress.host"
  "ingress.proxyPort" "ingress.host"
  "ingress.tlsSecret" "ingress.host"
  "monitoring.labels" "monitoring.enabled"
  "tls.names" "tls.issuer"
}}
{{- if and (include "ritornello.value" (list $ $given)) (not (include "ritornello.value" (list $ $needed))) }}
{{- fail (printf "%s has no effect without %s: set both or neither" $given $needed) }}
{{- end }}
{{- end }}
{{- if and .Values.backup.s3 (or .Values.backup.upload .Values.backup.existingClaim) }}
{{- fail "with backup.s3, backups have no volume: remove backup.upload and backup.existingClaim" }}
{{- end }}
{{- if and .Values.restore .Values.restoreFrom }}
{{- fail "restore waits for a file, and restoreFrom reads S3: set only one of them" }}
{{- end }}
{{- /* "The newest" could be another backup when the first node loses its volume and restores again. */}}
{{- if and .Values.restoreFrom (not (regexMatch "^(?i:s3)://.+/.+[.]db$" (trim .Values.restoreFrom))) }}
{{- fail "restoreFrom must name one backup, such as s3://BUCKET/PREFIX/CLUSTER/NAME.db: list the bucket, and choose one" }}
{{- end }}
{{- if and .Values.auth.existingSecret .Values.auth.tokens }}
{{- fail "auth.tokens has no effect with auth.existingSecret: put the tokens into the key tokens.toml of that Secret" }}
{{- end }}
{{- if and .Values.auth.existingSecret .Values.auth.groups }}
{{- fail "auth.groups has no effect with auth.existingSecret: put the groups into the key tokens.toml of that Secret" }}
{{- end }}
{{- $groups := list }}
{{- range .Values.auth.groups }}
{{- if has .name $groups }}
{{- fail (printf "auth.groups has the name %q twice; list each group once" .name) }}
{{- end }}
{{- $groups = append $groups .name }}
{{- end }}
{{- $names := list "admin" "metrics" }}
{{- range .Values.auth.tokens }}
{{- if has .name $names }}
{{- fail (printf "auth.tokens has two tokens with the name %q; each needs its own (the chart uses admin and metrics)" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- end }}

{{- /* Returns a value by its path, or nothing if it is not set. */}}
{{- define "ritornello.value" -}}
{{- $group := get (first .).Values (splitList "." (last .) | first) -}}
{{- with get $group (splitList "." (last .) | last) }}{{ toJson . }}{{ end -}}
{{- end -}}
