{{- $monitor := .Values.serviceMonitor | default dict }}
{{- if $monitor.enabled }}
{{- $labels := include "quorate.labels" . | fromYaml }}
{{- range $key, $value := $monitor.labels | default dict }}
{{- $_ := set $labels $key $value }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "quorate.name" . | quote }}
  labels: {{ include "quorate.json" $labels }}
spec:
  # Only the headless Service: each pod is scraped once, also while it is not ready.
  selector:
    matchLabels: {{- include "quorate.labels" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  # By these, the alert rules recognize a pod that has never answered a scrape, and its release.
  targetLabels: [app.kubernetes.io/name, app.kubernetes.io/instance]
  endpoints:
    - {port: http, path: /metrics, interval: {{ $monitor.interval | default "15s" | quote }}}
{{- end }}
