{{- $name := include "quorate.name" . }}
# For clients: any node takes any command.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  {{- with (.Values.service | default dict).annotations }}
  annotations: {{ include "quorate.json" . }}
  {{- end }}
spec:
  {{- include "quorate.service" . | nindent 2 }}
  ports:
    {{- if .Values.tls.enabled }}
    # By name: while TLS is being turned on, only the pods that have the port get its connections.
    - {name: rediss, port: 6380, targetPort: rediss}
    {{- end }}
    {{- if or (not .Values.tls.enabled) .Values.tls.plainPort }}
    - {name: redis, port: 6379}
    {{- end }}
    - {name: http, port: 9379}
---
# For the nodes among themselves. They must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ printf "%s-nodes" $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- include "quorate.service" . | nindent 2 }}
  ports:
    - {name: redis, port: 6379}
    - {name: http, port: 9379}
    - {name: bus, port: 16379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  # One at a time, whatever is drained.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quorate.labels" . | nindent 6 }}
