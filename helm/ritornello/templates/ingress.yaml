{{- if .Values.ingress.host }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "ritornello.fullname" . }}
  {{- $annotations := deepCopy (.Values.ingress.annotations | default dict) }}
  {{- if and (include "ritornello.tlsSecret" .) (not .Values.ingress.proxyPort) }}
  {{- $_ := merge $annotations (dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS") }}
  {{- end }}
  {{- include "ritornello.metadata" (dict "root" $ "wave" 2 "annotations" $annotations) | nindent 2 }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls:
    - hosts:
        - {{ .Values.ingress.host }}
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ .Values.ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "ritornello.fullname" . }}
                port:
                  name: {{ empty .Values.ingress.proxyPort | ternary "http" "proxy" }}
{{- end }}
