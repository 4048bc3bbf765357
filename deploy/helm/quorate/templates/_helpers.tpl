{{/*
The templates read values that are newer than chart 0.1.0 with a default, because `helm upgrade --reuse-values` does not add them.
values.schema.json has checked the types. _checks.tpl checks the values against each other, and _config.tpl renders `config`.
*/}}

{{/*
The name of the objects. A Service name is a DNS label that starts with a letter, and a StatefulSet name must leave 11 of 63 characters
for the revision hash in its pods' labels. Any other release name is shortened and gets a hash, unless its Service exists already.
*/}}
{{- define "quorate.name" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name | toString }}
{{- if regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name }}
{{- $name }}
{{- else if and (le (len $name) 52) (lookup "v1" "Service" .Release.Namespace (printf "%s-nodes" $name)) }}
{{- $name }}
{{- else }}
{{- $label := regexReplaceAll "[^a-z0-9]" (lower $name) "-" }}
{{- $label = ternary $label (printf "q%s" $label) (regexMatch "^[a-z]" $label) }}
{{- printf "%s-%s" (trunc 43 $label) (sha256sum $name | trunc 8) }}
{{- end }}
{{- end }}

{{/* They are also the selector of the StatefulSet, which is immutable. */}}
{{- define "quorate.labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The domain of the pods. */}}
{{- define "quorate.nodes" -}}
{{ (.Values.region | default dict).domain | default (printf "%s-nodes.%s.svc" (include "quorate.name" .) .Release.Namespace) }}
{{- end }}

{{- define "quorate.secret" -}}
{{ .Values.existingSecret | default (include "quorate.name" .) }}
{{- end }}

{{- define "quorate.certificate" -}}
{{ .Values.tls.secretName | default (printf "%s-tls" (include "quorate.name" .)) }}
{{- end }}

{{- define "quorate.serviceAccount" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $account.name | default (empty $account.create | ternary "default" (include "quorate.name" .)) }}
{{- end }}

{{/* Not empty if the pods may read their StatefulSet and each other's state. */}}
{{- define "quorate.rbac" -}}
{{ if dig "create" true (.Values.rbac | default dict) }}yes{{ end }}
{{- end }}

{{/* YAML reads an unquoted yes or no as a boolean. */}}
{{- define "quorate.word" -}}
{{ if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else }}{{ default "" . }}{{ end }}
{{- end }}

{{/* A scalar as text, or nothing for null. Helm reads every number of a values file as a float, and prints a large one with an exponent. */}}
{{- define "quorate.text" -}}
{{ if kindIs "float64" . }}{{ toJson . }}{{ else if not (kindIs "invalid" .) }}{{ . }}{{ end }}
{{- end }}

{{/*
A value on one line that YAML and TOML both read unchanged. With toYaml, Helm drops "<no value>" and the last newline of a document.
JSON leaves some characters unescaped that YAML refuses or reads as a line break.
*/}}
{{- define "quorate.json" -}}
{{- $json := toJson . }}
{{- range regexFindAll `[\x{7f}-\x{9f}\x{feff}\x{fffe}\x{ffff}]` $json -1 | uniq }}
{{- $json = replace . (printf "%+q" . | trimAll `"` | replace `\x` `\u00`) $json }}
{{- end }}
{{- $json }}
{{- end }}

{{/* The fields of a container that select its image. */}}
{{- define "quorate.image" -}}
image: {{ .Values.image | default (printf "quorate:%s" .Chart.AppVersion) | quote }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* The fields that the pods of the nodes and of the Job share. */}}
{{- define "quorate.pod" -}}
serviceAccountName: {{ include "quorate.serviceAccount" . | quote }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ include "quorate.json" . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ include "quorate.json" . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- $security := dict "runAsNonRoot" true "runAsUser" 6379 "runAsGroup" 6379 "fsGroup" 6379 "seccompProfile" (dict "type" "RuntimeDefault") }}
securityContext: {{ include "quorate.override" (list $security .Values.podSecurityContext) }}
{{- end }}

{{- define "quorate.containerSecurity" -}}
{{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- include "quorate.override" (list $security .Values.securityContext) }}
{{- end }}

{{/*
Takes the list of two maps. Returns the first in JSON, with each key of the second replaced, or removed if it is null.
Such defaults cannot be in values.yaml, which `helm upgrade --reuse-values` ignores.
*/}}
{{- define "quorate.override" -}}
{{- $result := deepCopy (first .) }}
{{- range $key, $value := last . | default dict }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $result $key }}
  {{- else }}
    {{- $_ := set $result $key $value }}
  {{- end }}
{{- end }}
{{- include "quorate.json" $result }}
{{- end }}

{{/* The label of the Kubernetes nodes that names their zone, or nothing if the pods are not spread over zones. */}}
{{- define "quorate.zoneLabel" -}}
{{- $zones := .Values.zones | default dict }}
{{- if $zones.enabled }}{{ $zones.topologyKey | default "topology.kubernetes.io/zone" }}{{ end }}
{{- end }}

{{/* The topology spread constraints in JSON. One without a selector would count no pod, so it gets that of the release. */}}
{{- define "quorate.spread" -}}
{{- $given := .Values.topologySpreadConstraints | default list }}
{{- $zoneLabel := include "quorate.zoneLabel" . }}
{{- $needsZones := $zoneLabel }}
{{- range $given }}
  {{- if eq .topologyKey $zoneLabel }}{{ $needsZones = false }}{{ end }}
{{- end }}
{{- if $needsZones }}
  {{- $given = append $given (dict "maxSkew" 1 "topologyKey" $zoneLabel "whenUnsatisfiable" "DoNotSchedule") }}
{{- end }}
{{- $selector := dict "matchLabels" (include "quorate.labels" . | fromYaml) }}
{{- $constraints := list }}
{{- range $given }}
  {{- $constraints = append $constraints (set (deepCopy .) "labelSelector" (.labelSelector | default $selector)) }}
{{- end }}
{{- toJson $constraints }}
{{- end }}

{{/* The seconds that a node has for its shutdown. */}}
{{- define "quorate.shutdownSeconds" -}}
{{ include "quorate.text" .Values.terminationGracePeriodSeconds | default "60" }}
{{- end }}

{{/* The seconds for which a deleted pod may wait before that. A grace period of 0 asks Kubernetes to kill the pod at once. */}}
{{- define "quorate.waitSeconds" -}}
{{ if eq (include "quorate.shutdownSeconds" .) "0" }}0{{ else }}{{ include "quorate.text" .Values.waitForQuorum | default "31536000" }}{{ end }}
{{- end }}

{{/* The fields that all Services share. */}}
{{- define "quorate.service" -}}
selector: {{- include "quorate.labels" . | nindent 2 }}
{{- with .Values.ipFamilyPolicy }}
ipFamilyPolicy: {{ . }}
{{- end }}
{{- with .Values.ipFamilies }}
ipFamilies: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The items of a list, to follow other items. */}}
{{- define "quorate.items" -}}
{{- range $at, $item := . }}
{{- if $at }}{{ "\n" }}{{ end }}- {{ include "quorate.json" $item }}
{{- end }}
{{- end }}

{{/* The entries of a map, to follow other entries. */}}
{{- define "quorate.entries" -}}
{{- $lines := list }}
{{- range $key, $value := . }}
  {{- if not (kindIs "invalid" $value) }}
    {{- $lines = append $lines (printf "%s: %s" (include "quorate.json" $key) (include "quorate.json" $value)) }}
  {{- end }}
{{- end }}
{{- join "\n" $lines }}
{{- end }}

{{/* Not empty if `env` has this variable. Takes the list of the context and the name. */}}
{{- define "quorate.hasVariable" -}}
{{ range (first .).Values.env | default list }}{{ if eq .name (last $) }}yes{{ end }}{{ end }}
{{- end }}

{{/* Not empty if the password is given and not generated. */}}
{{- define "quorate.hasPassword" -}}
{{ if or .Values.existingSecret (include "quorate.text" .Values.password) }}yes{{ end }}
{{- end }}

{{/* The name of the active-active region, or nothing. */}}
{{- define "quorate.activeRegion" -}}
{{ (.Values.activeActive | default dict).name | default "" }}
{{- end }}

{{/* Shell functions. `api PATH` prints an object without white space. `size` prints the size of the StatefulSet, unless it is 0 or unknown. */}}
{{- define "quorate.api" -}}
api() {
  [ -n "${KUBERNETES_SERVICE_HOST:-}" ] || return 0
  account=/var/run/secrets/kubernetes.io/serviceaccount
  case $KUBERNETES_SERVICE_HOST in *:*) api="[$KUBERNETES_SERVICE_HOST]" ;; *) api=$KUBERNETES_SERVICE_HOST ;; esac
  curl --silent --show-error --fail --globoff --noproxy '*' --max-time 3 --retry 2 --retry-delay 1 \
    --cacert "$account/ca.crt" --header "Authorization: Bearer $(cat "$account/token")" \
    "https://$api:$KUBERNETES_SERVICE_PORT/$1" | tr -d ' \n'
}
size() {
  api "apis/apps/v1/namespaces/{{ .Release.Namespace }}/statefulsets/{{ include "quorate.name" . }}/scale" |
    sed -n 's/.*"spec":{"replicas":\([1-9][0-9]*\)}.*/\1/p'
}
{{- end }}
