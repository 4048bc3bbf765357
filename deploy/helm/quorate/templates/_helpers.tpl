{{/*
The templates read values that are newer than chart 0.1.0 with a default, because `helm upgrade --reuse-values` does not add them.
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

{{/* Not empty if the pods may read the size of their StatefulSet. */}}
{{- define "quorate.rbac" -}}
{{ if dig "create" true (.Values.rbac | default dict) }}yes{{ end }}
{{- end }}

{{/* YAML reads an unquoted yes or no as a boolean. */}}
{{- define "quorate.word" -}}
{{ if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else }}{{ default "" . }}{{ end }}
{{- end }}

{{/* Helm reads every number of a values file as a float, and prints a large one with an exponent. */}}
{{- define "quorate.text" -}}
{{ if and (kindIs "float64" .) (eq (float64 .) (floor .)) }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* The name of the active-active region, or nothing. */}}
{{- define "quorate.activeRegion" -}}
{{ (.Values.activeActive | default dict).name | default "" }}
{{- end }}

{{/* Fails if the values cannot make an active-active region. */}}
{{- define "quorate.checkActiveActive" -}}
{{- $active := .Values.activeActive | default dict }}
{{- $name := include "quorate.activeRegion" . }}
{{- $region := .Values.region | default dict }}
{{- $config := .Values.config | default dict }}
{{- if not $name }}
{{- range $key, $value := set (pick $active "existingSecret" "addresses" "join") "service.enabled" ($active.service | default dict).enabled }}
{{- if $value }}
{{- fail (printf "activeActive.%s needs activeActive.name" $key) }}
{{- end }}
{{- end }}
{{- else }}
{{- if not (regexMatch "^[-_.A-Za-z0-9]{1,63}$" $name) }}
{{- fail "activeActive.name has at most 63 letters, digits, '-', '_' and '.'" }}
{{- end }}
{{- if not $active.existingSecret }}
{{- fail "activeActive.name needs activeActive.existingSecret, a Secret with the key region-secret" }}
{{- end }}
{{- if index $config "region-secret" }}
{{- fail "config.region-secret would be stored in a ConfigMap: use only activeActive.existingSecret" }}
{{- end }}
{{- range $key := list "addresses" "join" }}
{{- if not (kindIs "slice" (index $active $key | default list)) }}
{{- fail (printf "activeActive.%s must be a list, such as {HOST:PORT} with --set" $key) }}
{{- end }}
{{- range index $active $key }}
{{- if not (regexMatch "^(rediss?://)?[^-/, ][^/, ]*:[0-9]+$" (toString .)) }}
{{- fail (printf "activeActive.%s: %v is neither HOST:PORT nor rediss://HOST:PORT" $key .) }}
{{- end }}
{{- end }}
{{- end }}
{{- if ne $name ($region.name | default $name | toString) }}
{{- fail "region.name differs from activeActive.name: leave it empty" }}
{{- end }}
{{- if or $region.follow $region.arbiter }}
{{- fail "an active-active region has no standby region: leave region.follow and region.arbiter empty" }}
{{- end }}
{{- range $key, $value := dict "shard-logs" "separate" "shard-placement" "spread" }}
{{- if eq (index $config $key | toString | lower) $value }}
{{- fail (printf "an active-active region needs one log: remove config.%s=%s" $key $value) }}
{{- end }}
{{- end }}
{{- if $config.origin }}
{{- fail "an active-active region has no cache origin: remove config.origin" }}
{{- end }}
{{- if and .Values.tls.enabled (not .Values.tls.secretName) }}
{{- fail "active-active regions must trust each other's CA: set tls.secretName" }}
{{- end }}
{{- if and $active.join (not (or .Values.existingSecret .Values.password)) }}
{{- fail "activeActive.join copies the password of the primary region: give that password in existingSecret or password" }}
{{- end }}
{{- end }}
{{- end }}

{{/* The configuration file. */}}
{{- define "quorate.toml" -}}
{{- $config := deepCopy (.Values.config | default dict) }}
{{- $region := .Values.region | default dict }}
{{- with $region.name }}
{{- $_ := set $config "region" (toString .) }}
{{- end }}
{{- include "quorate.checkActiveActive" . }}
{{- with include "quorate.activeRegion" . }}
{{- $_ := set $config "region" . }}
{{- with $.Values.activeActive.addresses }}
{{- $_ := set $config "region-addresses" (join " " .) }}
{{- end }}
{{- end }}
{{- with $region.arbiter }}
{{- $_ := set $config "region-arbiter" (join " " .) }}
{{- end }}
{{- if and $region.follow (not $region.name) }}
{{- fail "region.follow needs region.name" }}
{{- end }}
{{- if and $region.follow (not (or .Values.existingSecret (and .Values.password .Values.clusterSecret))) }}
{{- fail "both regions need the same secrets: set existingSecret, or password and clusterSecret" }}
{{- end }}
{{- if and $region.follow .Values.tls.enabled (not .Values.tls.secretName) }}
{{- fail "both regions need certificates of the same CA: set tls.secretName" }}
{{- end }}
{{- if .Values.tls.enabled }}
{{- range $name, $file := dict "tls-cert-file" "tls.crt" "tls-key-file" "tls.key" "tls-ca-cert-file" "ca.crt" }}
{{- $_ := set $config $name (printf "/etc/quorate/tls/%s" $file) }}
{{- end }}
{{- $cluster := include "quorate.word" .Values.tls.cluster | default "yes" }}
{{- if not (has $cluster (list "both" "yes")) }}
{{- fail "tls.cluster must be both, yes or empty" }}
{{- end }}
{{- $_ := set $config "tls-port" 6380 }}
{{- $_ := set $config "tls-auth-clients" (include "quorate.word" .Values.tls.authClients | default "optional") }}
{{- $_ := set $config "tls-cluster" $cluster }}
{{- end }}
{{- range $name, $value := $config }}
{{- if not (kindIs "invalid" $value) }}
{{ $name }} = {{ if kindIs "float64" $value }}{{ include "quorate.text" $value }}{{ else }}{{ toJson $value }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* A shell function that prints the size of the StatefulSet, or nothing if it is 0 or unknown. */}}
{{- define "quorate.size" -}}
size() {
  [ -n "${KUBERNETES_SERVICE_HOST:-}" ] || return 0
  account=/var/run/secrets/kubernetes.io/serviceaccount
  case $KUBERNETES_SERVICE_HOST in *:*) api="[$KUBERNETES_SERVICE_HOST]" ;; *) api=$KUBERNETES_SERVICE_HOST ;; esac
  curl --silent --show-error --fail --globoff --noproxy '*' --max-time 3 --retry 2 --retry-delay 1 \
    --cacert "$account/ca.crt" --header "Authorization: Bearer $(cat "$account/token")" \
    "https://$api:$KUBERNETES_SERVICE_PORT/apis/apps/v1/namespaces/{{ .Release.Namespace }}/statefulsets/{{ include "quorate.name" . }}/scale" |
    tr -d ' \n' | sed -n 's/.*"spec":{"replicas":\([1-9][0-9]*\)}.*/\1/p'
}
{{- end }}
