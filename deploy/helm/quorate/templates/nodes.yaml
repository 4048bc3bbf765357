{{- $name := include "quorate.name" . }}
{{- $waitForIndexes := include "quorate.text" .Values.waitForIndexes | default "120" }}
{{- $shutdown := include "quorate.shutdownSeconds" . }}
{{- $wait := include "quorate.waitSeconds" . }}
{{- /* What a running node depends on. `replicas`, `founder` and `region.follow` matter only to a pod that starts without data. */}}
{{- $settings := list (include "quorate.toml" .) (include "quorate.tlsCluster" .) (include "quorate.nodes" .) }}
{{- with include "quorate.zoneLabel" . }}{{ $settings = append $settings . }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ printf "%s-nodes" $name | quote }}
  # A majority must be there before anybody is ready. Under this policy, only pre-stop.sh keeps an update from stopping a second node.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "quorate.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "quorate.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- include "quorate.entries" . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ toJson $settings | sha256sum | quote }}
        {{- with include "quorate.text" .Values.password }}
        # derivePassword is scrypt: a plain hash would let readers of the pod guess the password.
        checksum/password: {{ derivePassword 1 "maximum" . $name $.Release.Namespace | sha256sum | quote }}
        {{- end }}
        {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9379" }}
        {{- include "quorate.entries" (include "quorate.override" (list $annotations .Values.podAnnotations) | fromJson) | nindent 8 }}
    spec:
      terminationGracePeriodSeconds: {{ add $wait $shutdown }}
      # The variables of a Service such as quorate-cluster would look like parameters.
      enableServiceLinks: false
      {{- include "quorate.pod" . | nindent 6 }}
      {{- if include "quorate.rbac" . }}
      automountServiceAccountToken: true
      {{- end }}
      {{- with include "quorate.spread" . | fromJsonArray }}
      topologySpreadConstraints: {{ include "quorate.json" . }}
      {{- end }}
      affinity:
        {{- $affinity := .Values.affinity | default dict }}
        {{- with $affinity }}
        {{- include "quorate.entries" . | nindent 8 }}
        {{- end }}
        {{- if kindIs "invalid" $affinity.podAntiAffinity }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "quorate.labels" . | nindent 20 }}
        {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.image" . | nindent 10 }}
          command: [sh, /etc/quorate/start.sh]
          {{- if ne $wait "0" }}
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    {{- regexReplaceAll `(?m)^ *(#.*)?\n` (.Files.Get "pre-stop.sh") "" | trim | nindent 20 }}
                  - pre-stop.sh
                  {{- include "quorate.items" (list $name .Release.Namespace $wait $shutdown) | nindent 18 }}
          {{- else if include "quorate.rbac" . }}
          lifecycle:
            preStop: {exec: {command: [sh, /etc/quorate/stop.sh]}}
          {{- end }}
          {{- with .Values.envFrom }}
          envFrom: {{ include "quorate.json" . }}
          {{- end }}
          env:
            - name: NODE_POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            {{- if include "quorate.zoneLabel" . }}
            - name: NODE_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
            {{- if not (include "quorate.hasVariable" (list . "QUORATE_REQUIREPASS")) }}
            - name: QUORATE_REQUIREPASS
              valueFrom: {secretKeyRef: {name: {{ include "quorate.secret" . | quote }}, key: password}}
            {{- end }}
            {{- if include "quorate.activeRegion" . }}
            - name: QUORATE_REGION_SECRET
              valueFrom: {secretKeyRef: {name: {{ .Values.activeActive.existingSecret | quote }}, key: region-secret}}
            {{- end }}
            {{- with .Values.env }}
            {{- include "quorate.items" . | nindent 12 }}
            {{- end }}
          ports:
            - {name: redis, containerPort: 6379}
            {{- if .Values.tls.enabled }}
            - {name: rediss, containerPort: 6380}
            {{- end }}
            - {name: http, containerPort: 9379}
            - {name: bus, containerPort: 16379}
          # It lives from its first moment on, however long it reads its log: neither waits for the other.
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            {{- if ne $wait "0" }}
            terminationGracePeriodSeconds: {{ $shutdown }}
            {{- end }}
          readinessProbe:
            {{- if include "quorate.activeRegion" . }}
            # /health/ready fails on all pods of a joining or removed region, which would block rolling updates and drains.
            httpGet: {path: "/health/serving?wait-for-indexes={{ $waitForIndexes }}", port: http}
            {{- else }}
            httpGet: {path: "/health/ready?wait-for-indexes={{ $waitForIndexes }}", port: http}
            {{- end }}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 3
          securityContext: {{ include "quorate.containerSecurity" . }}
          resources: {{ include "quorate.json" (.Values.resources | default dict) }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: temporary, mountPath: /tmp}
            - {name: config, mountPath: /etc/quorate}
            - {name: secret, mountPath: /etc/quorate/secret}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/quorate/tls}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- include "quorate.items" . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: temporary, emptyDir: {}}
        - {name: config, configMap: {name: {{ $name | quote }}}}
        - {name: secret, secret: {secretName: {{ include "quorate.secret" . | quote }}, defaultMode: 0440, items: [{key: cluster-secret, path: cluster-secret}]}}
        {{- if .Values.tls.enabled }}
        - {name: tls, secret: {secretName: {{ include "quorate.certificate" . | quote }}, defaultMode: 0440}}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- include "quorate.items" . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ include "quorate.text" .Values.storage.size | quote }}}}
