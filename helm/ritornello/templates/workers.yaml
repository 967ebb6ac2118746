{{- range $worker := include "ritornello.workers" . | fromJsonArray }}
{{- $both := list $ $worker }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $worker.fullname }}
  {{- $checksum := dict "checksum/code" (include "ritornello.workerCode" $both) }}
  {{- include "ritornello.metadata" (dict "root" $ "wave" 2 "component" (printf "worker-%s" $worker.name) "annotations" $checksum) | nindent 2 }}
spec:
  {{- if not $worker.keda }}
  replicas: {{ int $worker.replicas }}
  {{- end }}
  strategy:
    rollingUpdate:
      maxUnavailable: 0 # an old worker stops only when a new one takes work
  selector:
    matchLabels:
      {{- include "ritornello.workerSelector" $both | nindent 6 }}
  template:
    metadata:
      {{- include "ritornello.podMetadata" (dict "root" $ "own" (include "ritornello.workerSelector" $both) "from" (list $worker)) | nindent 6 }}
    spec:
      {{- include "ritornello.workerPodSpec" $both | nindent 6 }}
      # After the grace period, a worker still has to return its sessions. If it is killed, they wait for their leases.
      terminationGracePeriodSeconds: {{ add $worker.graceSeconds 15 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "ritornello.workerSelector" $both | nindent 14 }}
      containers:
        - name: worker
          {{- include "ritornello.workerContainer" $both | nindent 10 }}
          command:
            - ritornello
            - run
            - {{ $worker.app | quote }}
            - --concurrency={{ int $worker.concurrency }}
            {{- with $worker.prefetch }}
            - --prefetch={{ int . }}
            {{- end }}
            - --processes={{ int $worker.processes }}
            {{- range $worker.functions }}
            - {{ printf "--function=%s" . | quote }}
            {{- end }}
            {{- range $worker.queues }}
            - {{ printf "--queue=%s" . | quote }}
            {{- end }}
            {{- if $worker.isolate }}
            - --isolate
            {{- end }}
            {{- with $worker.maxRuns }}
            - --max-runs={{ int . }}
            {{- end }}
            - --grace={{ int $worker.graceSeconds }}
            - --health-bind=[::]:7602
          ports:
            - name: health
              containerPort: 7602
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
{{- end }}
