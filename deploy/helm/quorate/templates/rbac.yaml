{{- $name := include "quorate.name" . }}
{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "quorate.serviceAccount" . | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  {{- with $account.annotations }}
  annotations: {{ include "quorate.json" . }}
  {{- end }}
{{- end }}
{{- if include "quorate.rbac" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ printf "%s-scale" $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [{{ $name | quote }}]
    verbs: [get]
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name | quote }}]
    verbs: [get]
  # By name, because `list` would show all pods of the namespace. The further names cover a scale-down and `kubectl scale`.
  {{- $pods := list }}
  {{- range until (add (int .Values.replicas) 16 | int) }}
  {{- $pods = append $pods (printf "%s-%d" $name .) }}
  {{- end }}
  - apiGroups: [""]
    resources: [pods]
    resourceNames: {{ toJson $pods }}
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ printf "%s-scale" $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ printf "%s-scale" $name | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "quorate.serviceAccount" . | quote }}, namespace: {{ .Release.Namespace | quote }}}
{{- if include "quorate.zoneLabel" . }}
{{- $role := printf "quorate:%s:%s:zones" .Release.Namespace $name }}
---
# Kubernetes does not tell a pod the labels of its host.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "quorate.serviceAccount" . | quote }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
{{- end }}
