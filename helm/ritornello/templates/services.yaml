{{- $name := include "ritornello.fullname" . }}
# For clients. Has only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "ritornello.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "ritornello.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 7601
      targetPort: http
    {{- with .Values.ingress.proxyPort }}
    - name: proxy
      port: {{ int . }}
    {{- end }}
---
# Gives each pod a host name, even if it is not ready: members must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "ritornello.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "ritornello.selector" . | nindent 4 }}
  ports:
    - name: peers
      port: 7600
      targetPort: peers
    - name: http
      port: 7601
      targetPort: http
