{{/* The apps of `workers`, as a list. Each has its defaults, its `name`, and the `fullname` of its objects. */}}
{{- define "ritornello.workers" -}}
{{- $found := list -}}
{{- range $name, $given := .Values.workers -}}
{{- if $given -}}
{{- $worker := $.Files.Get "files/worker.yaml" | fromYaml -}}
{{- include "ritornello.override" (list $worker $given) -}}
{{- $fullname := printf "%s-worker-%s" (include "ritornello.fullname" $) $name -}}
{{- /* KEDA adds 9 characters, and a label can have 63. */ -}}
{{- if gt (len $fullname) 54 -}}
{{- fail (printf "workers.%s: %s has more than 54 characters; choose a shorter name, or set fullnameOverride" $name $fullname) -}}
{{- end -}}
{{- if $worker.isolate -}}
{{- if gt (int $given.concurrency) 1 -}}
{{- fail (printf "workers.%s: with isolate, each process has one session or run at a time; set processes instead of concurrency" $name) -}}
{{- end -}}
{{- if $worker.prefetch -}}
{{- fail (printf "workers.%s: with isolate, each process has one session or run at a time; remove prefetch or isolate" $name) -}}
{{- end -}}
{{- $_ := set $worker "concurrency" 1 -}}
{{- else if $worker.maxRuns -}}
{{- fail (printf "workers.%s: maxRuns needs isolate" $name) -}}
{{- end -}}
{{- $_ := set $worker "name" $name -}}
{{- $_ := set $worker "fullname" $fullname -}}
{{- $found = append $found $worker -}}
{{- end -}}
{{- end -}}
{{- toJson $found -}}
{{- end -}}

{{/* Merges the second map into the first. Unlike `merge`, it takes 0 and false, and skips null. */}}
{{- define "ritornello.override" -}}
{{- $target := first . -}}
{{- range $key, $value := last . -}}
{{- if kindIs "map" $value -}}
{{- if not (kindIs "map" (get $target $key)) }}{{ $_ := set $target $key dict }}{{ end -}}
{{- include "ritornello.override" (list (get $target $key) $value) -}}
{{- else if not (kindIs "invalid" $value) -}}
{{- $_ := set $target $key $value -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The other templates here take the chart's context and an app. */}}
{{- define "ritornello.workerSelector" -}}
app.kubernetes.io/name: {{ (first .).Chart.Name }}
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: worker-{{ (last .).name }}
{{- end -}}

{{/* Fields of the pods of workers and of their check, so that the app loads in the same way. */}}
{{- define "ritornello.workerPodSpec" -}}
{{- $root := first . -}}
{{- $worker := last . -}}
enableServiceLinks: false
{{- with $worker.serviceAccountName }}
serviceAccountName: {{ . | quote }}
{{- else }}
automountServiceAccountToken: false
{{- end }}
securityContext: {{ toJson $worker.podSecurityContext }}
{{- include "ritornello.pullSecrets" $root }}
{{- range $field := list "nodeSelector" "tolerations" "affinity" }}
{{- with get $worker $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- $volumes := $worker.volumes }}
{{- with include "ritornello.tlsSecret" $root }}
{{- $secret := dict "secretName" . "items" (list (dict "key" "ca.crt" "path" "ca.crt")) }}
{{- if $worker.optionalSecrets }}{{ $_ := set $secret "optional" true }}{{ end }}
{{- $volumes = append $volumes (dict "name" "ritornello-ca" "secret" $secret) }}
{{- end }}
{{- with $volumes }}
volumes: {{ toJson . }}
{{- end }}
{{- end -}}

{{- define "ritornello.workerContainer" -}}
{{- $root := first . -}}
{{- $worker := last . -}}
image: {{ include "ritornello.withRegistry" (list $root $worker.image) | quote }}
imagePullPolicy: {{ $worker.pullPolicy }}
securityContext: {{ toJson $worker.securityContext }}
resources: {{ toJson $worker.resources }}
env:
  {{- include "ritornello.clientEnv" $root | nindent 2 }}
  - name: RITORNELLO_TOKEN
    valueFrom: {secretKeyRef: {name: {{ $worker.tokenSecret | quote }}, key: token{{ if $worker.optionalSecrets }}, optional: true{{ end }}}}
  {{- range $worker.env }}
  - {{ toJson . }}
  {{- end }}
{{- with $worker.envFrom }}
envFrom: {{ toJson . }}
{{- end }}
{{- $mounts := $worker.volumeMounts }}
{{- if include "ritornello.tlsSecret" $root }}
{{- $mounts = append $mounts (dict "name" "ritornello-ca" "mountPath" "/etc/ritornello/client" "readOnly" true) }}
{{- end }}
{{- with $mounts }}
volumeMounts: {{ toJson . }}
{{- end }}
{{- end -}}

{{/* Changes when the workers may run other code. */}}
{{- define "ritornello.workerCode" -}}
{{ pick (last .) "image" "app" "env" "envFrom" "volumes" "volumeMounts" | toJson | sha256sum }}
{{- end -}}
