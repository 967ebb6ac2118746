{{- $name := include "ritornello.fullname" . }}
{{- $peers := list }}
{{- range include "ritornello.hosts" . | fromYamlArray }}
{{- $peers = append $peers (printf "%s=%s:7600" (splitList "." . | first) .) }}
{{- end }}
{{- with (.Values.standby).address }}
{{- $peers = list (printf "%s-0=%s" $name .) }}
{{- end }}
{{- $peers = concat $peers ((.Values.standby).voters | default list) }}
# The addresses where starting nodes look for the others. Running nodes know their members already. So
# this is not in the StatefulSet, where each change would replace all pods.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  {{- include "ritornello.metadata" (dict "root" $) | nindent 2 }}
data:
  peers: {{ concat $peers ((.Values.standby).members | default list) | join "," }}
{{- /* A standby must not change the members of its cluster, and before a recovery none responds. */}}
{{- if not (or (.Values.standby).voters .Values.recover) }}
---
# Changes the list of members before the number of pods changes. A node must be added before it can
# join. It must be removed before its pod stops, so that the others have a majority without it. If this
# fails, so does the job, and Helm changes no pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-members
  {{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- $_ := merge $hook (dict "argocd.argoproj.io/hook" "PreSync" "argocd.argoproj.io/hook-delete-policy" "BeforeHookCreation,HookSucceeded") }}
  {{- include "ritornello.metadata" (dict "root" $ "component" "members" "annotations" $hook) | nindent 2 }}
spec:
  # Less than Helm's five minutes, so that the job does not start after Helm has given up.
  activeDeadlineSeconds: {{ (($.Values.jobs).deadlineSeconds).members | default ($.Values.jobs).activeDeadlineSeconds | default 280 | int }}
  ttlSecondsAfterFinished: 86400 # Helm leaves a failed job, even when it uninstalls
  backoffLimit: 2
  template:
    metadata:
      {{- include "ritornello.podMetadata" (dict "root" $ "own" (include "ritornello.labels" $) "component" "members" "from" (list .Values.jobs)) | nindent 6 }}
    spec:
      {{- include "ritornello.podSpec" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: members
          {{- include "ritornello.container" . | nindent 10 }}
          env:
            {{- include "ritornello.clientEnv" . | nindent 12 }}
            - name: PEERS
              value: {{ join "," $peers }}
            - name: PEERS_BEFORE # of the last release, as hooks run before the ConfigMap changes
              valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: peers, optional: true}}
          command: [sh, -euc]
          args:
            - |
              give_up() {
                # Standbys are no pods of this release, so they do not count.
                before=$(echo "${PEERS_BEFORE:-$PEERS}" | tr , '\n' | grep '^{{ $name }}-[0-9]*=' | paste -s -d , -)
                if [ "$before" = "$PEERS" ]; then
                  echo "$1; continuing, because the number of nodes stays"
                  exit 0
                fi
                echo "$1, so the number of nodes cannot change; no pod was changed" >&2
                exit 1
              }
              token=/etc/ritornello/client/admin-token
              [ -e $token ] || give_up "the Secret {{ include "ritornello.authSecret" . }} does not exist yet, or has no admin-token"
              call="ritornello --token-file $token --timeout 10"
              tries=5
              until $call --json status && found=$($call --json members list); do
                tries=$((tries - 1))
                [ $tries != 0 ] || give_up "the cluster does not respond, or refuses the token"
                sleep 3
              done
              for host; do
                node=${host%%.*}
                case $found in
                  *"\"$node\""*) ;;
                  *) $call members add --no-wait "$node" "$host:7600" ;;
                esac
              done
              for node in{{ range untilStep 4 (sub (int .Values.replicas) 1 | int) -1 }} {{ $name }}-{{ . }}{{ end }}; do
                case $found in
                  *"\"$node\""*) $call members remove "$node" ;;
                esac
              done
            - sh
            {{- include "ritornello.hosts" . | nindent 12 }}
          # Required in namespaces with a quota.
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {{- include "ritornello.clientMount" . | nindent 14 }}
      volumes:
        - {{- include "ritornello.clientVolume" . | nindent 10 }}
{{- end }}
