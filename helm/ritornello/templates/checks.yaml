{{- /* Refuses inconsistent values. Renders nothing. */}}
{{- range $given, $needed := dict
  "backup.existingClaim" "backup.schedule"
  "backup.s3" "backup.schedule"
  "ingress.className" "ingress.host"
  "ingress.proxyPort" "ingress.host"
  "ingress.tlsSecret" "ingress.host"
  "monitoring.labels" "monitoring.enabled"
  "standby.address" "standby.voters"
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
{{- if or (.Values.standby).voters .Values.recover }}
{{- if ne (int .Values.replicas) 1 }}
{{- fail "standby.voters and recover are for one node: set replicas to 1" }}
{{- end }}
{{- if or .Values.restore .Values.restoreFrom }}
{{- fail "with standby.voters or recover, the data does not come from a backup: remove restore and restoreFrom" }}
{{- end }}
{{- if not .Values.settings.node.cluster_id }}
{{- fail "set settings.node.cluster_id: for a standby to the id of its cluster, and for recover to a new id" }}
{{- end }}
{{- end }}
{{- range (.Values.standby).voters }}
{{- if $.Values.recover }}
{{- fail "recover makes a new cluster from a standby: remove standby.voters and standby.address" }}
{{- end }}
{{- if not $.Values.auth.existingSecret }}
{{- fail "a standby needs the secret and the tokens of its cluster: set auth.existingSecret to a copy of its Secret" }}
{{- end }}
{{- if hasPrefix (printf "%s-0=" (include "ritornello.fullname" $)) . }}
{{- fail (printf "the standby would have the id of the voter %s: give its release another name" .) }}
{{- end }}
{{- end }}
{{- with (.Values.standby).members }}
{{- if or $.Values.restore $.Values.restoreFrom $.Values.recover }}
{{- fail "a restored or recovered cluster would wait for the old standby: set standby.members to []" }}
{{- end }}
{{- range . }}
{{- if regexMatch (printf "^%s-[0-9]+=" (include "ritornello.fullname" $)) . }}
{{- fail (printf "standby.members has %s, which is the id of a voter: list only standbys" .) }}
{{- end }}
{{- end }}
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
{{- /* With "node", the command that deletes the nodes' volumes would delete the backups too. */}}
{{- if has (get (.Values.commonLabels | default dict) "app.kubernetes.io/component") (list "node" "peers") }}
{{- fail "commonLabels: the components node and peers select parts of the chart; choose another app.kubernetes.io/component" }}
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
{{- $group := get (first .).Values (splitList "." (last .) | first) | default dict -}}
{{- with get $group (splitList "." (last .) | last) }}{{ toJson . }}{{ end -}}
{{- end -}}
