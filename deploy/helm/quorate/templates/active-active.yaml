{{- if include "quorate.activeRegion" . }}
{{- $name := include "quorate.name" . }}
{{- $active := .Values.activeActive }}
{{- $service := $active.service | default dict }}
{{- if $service.enabled }}
# For the other regions. They must also reach a region that serves no clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ printf "%s-regions" $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
    app.kubernetes.io/component: regions
  {{- with $service.annotations }}
  annotations: {{ include "quorate.json" . }}
  {{- end }}
spec:
  {{- $type := $service.type | default "LoadBalancer" }}
  type: {{ $type }}
  {{- with $service.loadBalancerSourceRanges }}
  {{- if ne $type "LoadBalancer" }}
  {{- fail "activeActive.service.loadBalancerSourceRanges needs the type LoadBalancer" }}
  {{- end }}
  loadBalancerSourceRanges: {{ include "quorate.json" . }}
  {{- end }}
  publishNotReadyAddresses: true
  {{- include "quorate.service" . | nindent 2 }}
  ports:
    {{- if .Values.tls.enabled }}
    - {name: rediss, port: 6380, targetPort: rediss}
    {{- end }}
    {{- if or (not .Values.tls.enabled) .Values.tls.plainPort }}
    - {name: redis, port: 6379}
    {{- end }}
{{- end }}
{{- if and $active.join .Release.IsInstall }}
{{- $host := printf "%s.%s.svc" $name .Release.Namespace }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ printf "%s-join" $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Another attempt covers a broken connection, and a primary region that is not reachable yet.
  backoffLimit: 6
  template:
    metadata:
      # Not the labels of the nodes: the Services and the PodDisruptionBudget must not select this pod.
      labels:
        app.kubernetes.io/name: quorate-join
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
        {{- with .Values.podLabels }}
        {{- include "quorate.entries" . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ include "quorate.override" (list dict .) }}
      {{- end }}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      {{- include "quorate.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      {{- with (.Values.affinity | default dict).nodeAffinity }}
      affinity: {nodeAffinity: {{ include "quorate.json" . }}}
      {{- end }}
      containers:
        - name: join
          {{- include "quorate.image" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              region() {
                {{- if .Values.tls.enabled }}
                quorate region "$@" --addr {{ $host }}:6380 \
                  --tls --cacert /etc/quorate/tls/ca.crt --cert /etc/quorate/tls/tls.crt --key /etc/quorate/tls/tls.key
                {{- else }}
                quorate region "$@" --addr {{ $host }}:6379
                {{- end }}
              }
              # Without --wait, Helm starts this Job before the nodes run.
              curl --silent --show-error --fail --noproxy '*' --max-time 5 --retry 600 --retry-delay 1 --retry-max-time 600 --retry-all-errors \
                http://{{ $host }}:9379/health/serving
              # JOIN replaces the data of a removed region, and an install can find the volumes of one.
              # A member and a removed region have a row with the state "self". A cluster whose JOIN was interrupted has none.
              status=$(region STATUS) || { echo "$status"; exit 1; }
              if echo "$status" | grep -qw self; then
                echo "JOIN is not sent, because this cluster is or was an active-active region:"
                echo "$status"
              else
                region JOIN "$@"
              fi
            - join
          args: {{ toJson $active.join }}
          env:
            - name: QUORATE_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ include "quorate.secret" . | quote }}, key: password}}
          securityContext: {{ include "quorate.containerSecurity" . }}
          resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {cpu: 500m, memory: 128Mi}}
          {{- if .Values.tls.enabled }}
          volumeMounts:
            - {name: tls, mountPath: /etc/quorate/tls}
      volumes:
        - {name: tls, secret: {secretName: {{ include "quorate.certificate" . | quote }}, defaultMode: 0440}}
          {{- end }}
{{- end }}
{{- end }}
