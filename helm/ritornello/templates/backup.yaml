{{- if .Values.backup.schedule }}
{{- $name := printf "%s-backup" (include "ritornello.fullname" .) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  {{- include "ritornello.metadata" (dict "root" $ "wave" 2) | nindent 2 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    metadata:
      {{- include "ritornello.metadata" (dict "root" $ "component" "backup") | nindent 6 }}
    spec:
      # A job that never ends would prevent all later backups.
      activeDeadlineSeconds: {{ (($.Values.jobs).deadlineSeconds).backup | default ($.Values.jobs).activeDeadlineSeconds | default 21600 | int }}
      backoffLimit: 3
      template:
        metadata:
          {{- include "ritornello.podMetadata" (dict "root" $ "own" (include "ritornello.labels" $) "component" "backup" "from" (list .Values.jobs)) | nindent 10 }}
        spec:
          {{- include "ritornello.podSpecWithAccount" . | nindent 10 }}
          restartPolicy: Never
          {{ empty .Values.backup.upload | ternary "containers" "initContainers" }}:
            - name: backup
              {{- include "ritornello.container" . | nindent 14 }}
              workingDir: /backup # for temporary files too
              {{- if .Values.backup.s3 }}
              env:
                - {name: TMPDIR, value: /backup}
              {{- include "ritornello.s3Env" . | nindent 14 }}
              command: [ritornello-server, backup]
              args:
                - {{ printf "--output=%s" .Values.backup.s3 | quote }}
                - --keep={{ int .Values.backup.keep }}
              {{- else }}
              command: [sh, -euc]
              args:
                - |
                  remove_old() { find /backup -maxdepth 1 -name '*.db' | sort | head -n -{{ .Values.backup.keep }} | xargs -r rm --; }
                  remove_old # if the volume is full, a lower backup.keep makes room
                  ritornello-server backup "$@" --output "/backup/$(date -u +%Y-%m-%dT%H-%M-%SZ).db"
                  remove_old
                - sh
              {{- end }}
                - --url={{ include "ritornello.url" . }}
                - --token-file=/etc/ritornello/client/admin-token
                {{- if .Values.backup.history }}
                - --history
                {{- end }}
                {{- if include "ritornello.tlsSecret" . }}
                - --authority-file=/etc/ritornello/client/ca.crt
                {{- end }}
              # Checking a backup loads the whole state, so it needs as much memory as a node.
              resources:
                {{- toYaml .Values.resources | nindent 16 }}
              volumeMounts:
                - name: backup
                  mountPath: /backup
                - {{- include "ritornello.clientMount" . | nindent 18 }}
          {{- with .Values.backup.upload }}
          containers:
            - {{- include "ritornello.uploadContainer" . | nindent 14 }}
          {{- end }}
          volumes:
            - name: backup
              {{- if .Values.backup.s3 }}
              emptyDir: {}
              {{- else }}
              persistentVolumeClaim:
                claimName: {{ .Values.backup.existingClaim | default $name }}
              {{- end }}
            - {{- include "ritornello.clientVolume" . | nindent 14 }}
{{- if not (or .Values.backup.existingClaim .Values.backup.s3) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  {{- include "ritornello.metadata" (dict "root" $ "wave" 2 "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.backup.size }}
{{- end }}
{{- else if .Values.backup.upload }}
{{- fail "backup.upload has no effect without backup.schedule: set both or neither" }}
{{- end }}

{{- /* The user's container, with defaults for fields that it does not have. */}}
{{- define "ritornello.uploadContainer" -}}
{{- $backups := dict "name" "backup" "mountPath" "/backup" "readOnly" true -}}
{{- $own := dict "volumeMounts" (append (.volumeMounts | default list) $backups) -}}
{{- /* Only this user can read the backups. */}}
{{- $security := dict "runAsUser" 10001 "runAsGroup" 10001 "allowPrivilegeEscalation" false "capabilities" (dict "drop" (list "ALL")) -}}
{{- $defaults := dict "name" "upload" "workingDir" "/backup" -}}
{{- if not (hasKey . "securityContext") }}{{ $_ := set $defaults "securityContext" $security }}{{ end -}}
{{- toYaml (mergeOverwrite $defaults . $own) -}}
{{- end -}}
