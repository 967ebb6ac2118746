# Stores a session on each node, acquires it there, and removes it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "ritornello.fullname" . }}-test
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- /* An earlier Helm would delete the pod first, and then fail to read it for --logs. */}}
  {{- if semverCompare ">=4.2-0" .Capabilities.HelmVersion.Version }}
  {{- $_ := set $hook "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- end }}
  {{- $annotations := include "ritornello.joined" (list (.Values.jobs).podAnnotations $hook) | fromYaml }}
  {{- include "ritornello.metadata" (dict "root" $ "component" "test" "labels" (.Values.jobs).podLabels "annotations" $annotations) | nindent 2 }}
spec:
  {{- include "ritornello.podSpec" . | nindent 2 }}
  restartPolicy: Never
  activeDeadlineSeconds: {{ (($.Values.jobs).deadlineSeconds).test | default ($.Values.jobs).activeDeadlineSeconds | default 300 | int }}
  containers:
    - name: round-trip
      {{- include "ritornello.container" . | nindent 6 }}
      env:
        {{- include "ritornello.clientEnv" . | nindent 8 }}
        - name: THEME # unlikely to be used by anybody else
          value: "4000000001"
      command: [sh, -euc]
      args:
        - |
          for host; do
            echo "$host"
            # The name of a new pod may lead to its old address for 30 s.
            call="ritornello --timeout 90 --url {{ include "ritornello.scheme" . }}://$host:7601 --token-file /etc/ritornello/client/admin-token"
            $call new "$THEME" --data "$host"
            # `grep` reads the session's data. Its exit status decides whether the session is removed.
            $call work "$THEME" --count 1 -- grep -q "$host" | grep removed
          done
        - sh
        {{- include "ritornello.hosts" . | nindent 8 }}
      # Required in namespaces with a quota.
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 256Mi}
      volumeMounts:
        - {{- include "ritornello.clientMount" . | nindent 10 }}
  volumes:
    - {{- include "ritornello.clientVolume" . | nindent 6 }}
