{{- range $worker := include "ritornello.workers" . | fromJsonArray }}
{{- /* A hook must not wait for Secrets that come after it. Without them, the check fails. */}}
{{- $_ := set $worker "optionalSecrets" true }}
{{- $both := list $ $worker }}
{{- $running := lookup "apps/v1" "Deployment" $.Release.Namespace $worker.fullname | dig "metadata" "annotations" "checksum/code" "" }}
{{- /* The check needs the cluster. An upgrade with the same code must be able to repair that. */}}
{{- if and $worker.check (ne $running (include "ritornello.workerCode" $both)) }}
---
# Stops the upgrade if the app cannot be imported, or an open run cannot continue with the new code.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $worker.fullname }}-check
  {{- /* With this weight, it runs before the members change. */}}
  {{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- /* Argo CD would run a pre-upgrade hook before the cluster exists. */}}
  {{- $_ := merge $hook (dict "argocd.argoproj.io/hook" "Sync" "argocd.argoproj.io/hook-delete-policy" "BeforeHookCreation") }}
  {{- include "ritornello.metadata" (dict "root" $ "wave" 1 "component" "check" "annotations" $hook) | nindent 2 }}
spec:
  ttlSecondsAfterFinished: 86400 # the log of a check that passed can have warnings
  activeDeadlineSeconds: {{ (($.Values.jobs).deadlineSeconds).check | default ($.Values.jobs).activeDeadlineSeconds | default 3600 | int }}
  backoffLimit: 0
  template:
    metadata:
      {{- include "ritornello.podMetadata" (dict "root" $ "own" (include "ritornello.workerSelector" $both) "component" "check" "from" (list $worker $.Values.jobs)) | nindent 6 }}
    spec:
      {{- include "ritornello.workerPodSpec" $both | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: check
          {{- include "ritornello.workerContainer" $both | nindent 10 }}
          command: [ritornello, --timeout=60, check, {{ $worker.app | quote }}, --most=1000000000] # all runs
{{- end }}
{{- end }}
