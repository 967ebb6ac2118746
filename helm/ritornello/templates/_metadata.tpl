{{/* Joins a list of maps. A later map wins, also with an empty value, which `merge` would skip. */}}
{{- define "ritornello.joined" -}}
{{- $joined := dict -}}
{{- range . }}{{ include "ritornello.override" (list $joined (. | default dict)) }}{{ end -}}
{{- with $joined }}{{ toYaml . }}{{ end -}}
{{- end -}}

{{/* The fields `labels` and `annotations`, each from a list of maps. */}}
{{- define "ritornello.labelsAndAnnotations" -}}
labels:
  {{- include "ritornello.joined" (first .) | nindent 2 }}
{{- with include "ritornello.joined" (last .) }}
annotations:
  {{- . | nindent 2 }}
{{- end }}
{{- end -}}

{{/*
Labels and annotations of an object. Takes `root`, and optionally `component`, `labels` and
`annotations`. Here and in pods, the chart's own labels win, because selectors need them.

`wave` orders an Argo CD sync: the nodes are in wave 0, the workers' checks in 1, and the workers
in 2. A wave waits until all earlier objects are healthy, so objects that may not be are in 2 too.
*/}}
{{- define "ritornello.metadata" -}}
{{- $values := .root.Values -}}
{{- $own := include "ritornello.labels" .root | fromYaml -}}
{{- $labels := list $values.commonLabels .labels $own (dict "app.kubernetes.io/component" .component) -}}
{{- $wave := dict -}}
{{- with .wave -}}
{{- $key := "argocd.argoproj.io/sync-wave" -}}
{{- $wave = dict $key (get ($values.commonAnnotations | default dict) $key | add . | toString) -}}
{{- end -}}
{{- include "ritornello.labelsAndAnnotations" (list $labels (list $values.commonAnnotations $wave .annotations)) -}}
{{- end -}}

{{/*
Labels and annotations of a pod's template. Takes `root`, the chart's `own` labels as YAML, optionally
`component`, and `from`: a list of the groups of values whose `podLabels` and `podAnnotations` apply.
*/}}
{{- define "ritornello.podMetadata" -}}
{{- $labels := list .root.Values.commonLabels -}}
{{- $annotations := list -}}
{{- range compact .from -}}
{{- $labels = append $labels .podLabels -}}
{{- $annotations = append $annotations .podAnnotations -}}
{{- end -}}
{{- $labels = concat $labels (list (fromYaml .own) (dict "app.kubernetes.io/component" .component)) -}}
{{- include "ritornello.labelsAndAnnotations" (list $labels $annotations) -}}
{{- end -}}
