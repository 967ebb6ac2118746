{{- range $worker := include "ritornello.workers" . | fromJsonArray }}
{{- with $worker.keda }}
{{- if gt (int $worker.replicas) (int .maxReplicas) }}
{{- fail (printf "workers.%s.replicas is the least number of pods, so it cannot be more than keda.maxReplicas" $worker.name) }}
{{- end }}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: {{ $worker.fullname }}
  {{- include "ritornello.metadata" (dict "root" $ "wave" 2) | nindent 2 }}
spec:
  secretTargetRef:
    - {parameter: token, name: {{ $worker.tokenSecret | quote }}, key: token}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $worker.fullname }}
  {{- include "ritornello.metadata" (dict "root" $ "wave" 2) | nindent 2 }}
spec:
  scaleTargetRef:
    name: {{ $worker.fullname }}
  minReplicaCount: {{ int $worker.replicas }}
  maxReplicaCount: {{ int .maxReplicas }}
  # Active sessions count too. Otherwise KEDA would stop the workers as soon as they have taken all sessions.
  {{- $counts := list }}
  triggers:
    {{- range $number, $function := uniq .functions }}
    {{- range $phase := list "ready" "active" }}
    {{- $counts = append $counts (printf "%s_%d" $phase $number) }}
    - type: metrics-api
      name: {{ last $counts }}
      metadata:
        url: {{ include "ritornello.url" $ }}/v1/themes/{{ $function }}
        valueLocation: {{ $phase }}
        targetValue: "1" # unused with a formula
        authMode: bearer
      authenticationRef:
        name: {{ $worker.fullname }}
    {{- end }}
    {{- end }}
  advanced:
    scalingModifiers:
      formula: {{ join " + " $counts }}
      target: {{ .target | default (mul $worker.concurrency $worker.processes) | int | quote }}
      metricType: AverageValue
{{- end }}
{{- end }}
