{{/*
The checks that values.schema.json cannot express. Each refuses a value that the chart would otherwise change or ignore.
*/}}

{{/* The names that were given as numbers, in JSON. */}}
{{- define "quorate.numericNames" -}}
{{- $numeric := dict }}
{{- range $path := list "fullnameOverride" "existingSecret" "region.name" "activeActive.name" "activeActive.existingSecret" "storage.className" "priorityClassName" "tls.secretName" "serviceAccount.name" }}
  {{- $value := $.Values }}
  {{- range splitList "." $path }}
    {{- $value = index ($value | default dict) . }}
  {{- end }}
  {{- if not (or (kindIs "string" $value) (kindIs "invalid" $value)) }}
    {{- $_ := set $numeric $path (toString $value) }}
  {{- end }}
{{- end }}
{{- toJson $numeric }}
{{- end }}

{{/* Helm prints a float of seven digits with an exponent, and takes 0 for no value. Correcting such a name would rename objects. */}}
{{- define "quorate.checkNumbers" -}}
{{- range $path, $text := include "quorate.numericNames" . | fromJson }}
  {{- if not (regexMatch "^[1-9][0-9]*$" $text) }}
    {{- fail (printf "%s was read as the number %s: put it in quotes, or use --set-string" $path $text) }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
The password or the cluster secret in Base64, or nothing. Takes a dict with the `name` of the value, the `value`, and the `old` Base64.
A float may have been written as 0123 or 1e3. It is accepted only if the Secret has it already, as after --set and --reuse-values.
*/}}
{{- define "quorate.secretValue" -}}
{{- $text := include "quorate.text" .value }}
{{- $isExact := or (kindIs "string" .value) (kindIs "invalid" .value) (and (kindIs "int64" .value) (not (hasPrefix "-" $text))) }}
{{- if not (or $isExact (eq (b64enc $text) (.old | default ""))) }}
  {{- $note := empty .old | ternary "" ". The Secret of the release has another value, which the quoted one will replace" }}
  {{- fail (printf "%s was read as a number, which may differ from what you wrote: put it in quotes, or use --set-string%s" .name $note) }}
{{- end }}
{{- b64enc $text }}
{{- end }}

{{/* The values that have no effect because a feature is off, in JSON: the `switch` of each, and whether that `isUnset`. */}}
{{- define "quorate.inactive" -}}
{{- $inactive := dict }}
{{- $service := (.Values.activeActive | default dict).service }}
{{- range $feature := list
  (dict "path" "tls" "values" .Values.tls "defaults" (dict "secretName" "" "cluster" "no" "authClients" "optional"))
  (dict "path" "serviceMonitor" "values" .Values.serviceMonitor "defaults" (dict "interval" "15s" "labels" ""))
  (dict "path" "zones" "values" .Values.zones "defaults" (dict "topologyKey" "topology.kubernetes.io/zone"))
  (dict "path" "activeActive.service" "values" $service "defaults" (dict "type" "LoadBalancer" "annotations" "" "loadBalancerSourceRanges" ""))
}}
  {{- $values := $feature.values | default dict }}
  {{- range $key, $default := $feature.defaults }}
    {{- $value := get $values $key }}
    {{- if and (not $values.enabled) $value (ne (toString $value) $default) }}
      {{- $reason := dict "switch" (printf "%s.enabled" $feature.path) "isUnset" (kindIs "invalid" $values.enabled) }}
      {{- $_ := set $inactive (printf "%s.%s" $feature.path $key) $reason }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toJson $inactive }}
{{- end }}

{{/* An explicit `enabled: false` may leave the settings of a feature in place, because --reuse-values keeps them. */}}
{{- define "quorate.checkSwitches" -}}
{{- if and (kindIs "bool" .Values.enabled) (not .Values.enabled) }}
  {{- fail "enabled=false has no effect unless the parent chart names it as the condition of this dependency" }}
{{- end }}
{{- range $path, $reason := include "quorate.inactive" . | fromJson }}
  {{- if $reason.isUnset }}
    {{- fail (printf "%s has no effect without %s=true: set %s to true or false" $path $reason.switch $reason.switch) }}
  {{- end }}
{{- end }}
{{- if .Values.tls.enabled }}
  {{- if not (has (include "quorate.tlsCluster" .) (list "" "both" "yes")) }}
    {{- fail "with tls.enabled, tls.cluster and config.tls-cluster must be both, yes or empty" }}
  {{- end }}
{{- else }}
  {{- range $key := list "authClients" "cluster" }}
    {{- if eq (include "quorate.word" (get $.Values.tls $key) | lower) "yes" }}
      {{- fail (printf "tls.%s=yes needs tls.enabled=true" $key) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $account := .Values.serviceAccount | default dict }}
{{- if and $account.annotations (not $account.create) }}
  {{- fail "serviceAccount.annotations needs serviceAccount.create=true: annotate an existing service account yourself" }}
{{- end }}
{{- if and (eq (len (.Values.ipFamilies | default list)) 2) (not (hasSuffix "DualStack" (.Values.ipFamilyPolicy | default ""))) }}
  {{- fail "two ipFamilies need ipFamilyPolicy=PreferDualStack or RequireDualStack" }}
{{- end }}
{{- end }}

{{/* Fails if the values cannot make an active-active region. */}}
{{- define "quorate.checkActiveActive" -}}
{{- $active := .Values.activeActive | default dict }}
{{- $name := include "quorate.activeRegion" . }}
{{- $region := .Values.region | default dict }}
{{- $config := include "quorate.config" . | fromJson }}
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
  {{- if dig "region-secret" "text" "" $config }}
    {{- fail "config.region-secret would be stored in a ConfigMap: use only activeActive.existingSecret" }}
  {{- end }}
  {{- range $key := list "addresses" "join" }}
    {{- range index $active $key | default list }}
      {{- if not (regexMatch `^(rediss?://)?(\w[-.\w]*|\[[0-9A-Fa-f:.]+\]):[0-9]+$` .) }}
        {{- fail (printf "activeActive.%s: %v is neither HOST:PORT nor rediss://HOST:PORT, with an IPv6 address in brackets" $key .) }}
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
    {{- if eq (dig $key "text" "" $config | lower) $value }}
      {{- fail (printf "an active-active region needs one log: remove config.%s=%s" $key $value) }}
    {{- end }}
  {{- end }}
  {{- if dig "origin" "text" "" $config }}
    {{- fail "an active-active region has no cache origin: remove config.origin" }}
  {{- end }}
  {{- if and .Values.tls.enabled (not .Values.tls.secretName) }}
    {{- fail "active-active regions must trust each other's CA: set tls.secretName" }}
  {{- end }}
  {{- if and $active.join (not (include "quorate.hasPassword" .)) }}
    {{- fail "activeActive.join copies the password of the primary region: give that password in existingSecret or password" }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Fails if the values cannot make a standby region. */}}
{{- define "quorate.checkStandby" -}}
{{- $region := .Values.region | default dict }}
{{- if $region.follow }}
  {{- if not $region.name }}
    {{- fail "region.follow needs region.name" }}
  {{- end }}
  {{- if not (or .Values.existingSecret (and (include "quorate.hasPassword" .) .Values.clusterSecret)) }}
    {{- fail "both regions need the same secrets: set existingSecret, or password and clusterSecret" }}
  {{- end }}
  {{- if and .Values.tls.enabled (not .Values.tls.secretName) }}
    {{- fail "both regions need certificates of the same CA: set tls.secretName" }}
  {{- end }}
  {{- if not (has (include "quorate.text" .Values.founder) (list "0" "none")) }}
    {{- fail "founder has no effect with region.follow, which never bootstraps a cluster: set founder=none" }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Fails if Kubernetes or start.sh would ignore a part of the pod. */}}
{{- define "quorate.checkPods" -}}
{{- $replicas := int .Values.replicas }}
{{- if and .Release.IsInstall $replicas (ge (int .Values.founder) $replicas) }}
  {{- fail (printf "founder names none of the %d pods, so no cluster would be bootstrapped: use 0 to %d, or none" $replicas (sub $replicas 1)) }}
{{- end }}
{{- $volumes := list "data" "temporary" "config" "secret" (empty .Values.tls.enabled | ternary "" "tls") }}
{{- range .Values.extraVolumes | default list }}
  {{- if has .name $volumes }}
    {{- fail (printf "extraVolumes: the pod already has a volume named %s" .name) }}
  {{- end }}
  {{- $volumes = append $volumes .name }}
{{- end }}
{{- $variables := dict }}
{{- range .Values.env | default list }}
  {{- if and (hasKey $variables .name) (not (deepEqual . (get $variables .name))) }}
    {{- fail (printf "env has two values for %s: remove one" .name) }}
  {{- else if has .name (list "HOSTNAME" "NODE_POD_IPS" "QUORATE_CONFIG" (empty (include "quorate.zoneLabel" $) | ternary "" "NODE_HOST")) }}
    {{- fail (printf "env %s is set by the chart: remove it" .name) }}
  {{- else if and (eq .name "QUORATE_REJOIN") (not (has (.value | default "" | lower) (list "1" "true" "yes" "on"))) }}
    {{- fail "env QUORATE_REJOIN is set by the chart: remove it" }}
  {{- else if and (eq .name "QUORATE_REQUIREPASS") (include "quorate.text" $.Values.password) }}
    {{- fail "env QUORATE_REQUIREPASS would replace password: remove one" }}
  {{- else if and (eq .name "QUORATE_REGION_SECRET") (include "quorate.activeRegion" $) }}
    {{- fail "env QUORATE_REGION_SECRET would replace activeActive.existingSecret: remove the variable" }}
  {{- end }}
  {{- $_ := set $variables .name . }}
{{- end }}
{{- range $key, $_ := pick (.Values.podLabels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
  {{- fail (printf "podLabels: %s is set by the chart, and selects the pods: remove it" $key) }}
{{- end }}
{{- range $key, $_ := pick (.Values.podAnnotations | default dict) "checksum/config" "checksum/password" }}
  {{- fail (printf "podAnnotations: %s is set by the chart: use another key" $key) }}
{{- end }}
{{- if and (include "quorate.zoneLabel" .) (or (hasKey (include "quorate.config" . | fromJson) "zone") (hasKey $variables "QUORATE_ZONE")) }}
  {{- fail "zones.enabled gives each pod the zone of its host: remove config.zone, and QUORATE_ZONE from env" }}
{{- end }}
{{- end }}

{{/*
Fails if the upgrade would stop a pod that does not wait for the others, while one of them is down. Such pods come from chart 0.2.0 or
earlier, or from waitForQuorum=0. With no ready pod, there is no quorum to lose.
*/}}
{{- define "quorate.checkRollout" -}}
{{- if and .Release.IsUpgrade (ne (include "quorate.waitSeconds" .) "0") (int .Values.replicas) }}
  {{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorate.name" .) }}
  {{- $size := dig "spec" "replicas" 0 $live | int }}
  {{- $ready := dig "status" "readyReplicas" 0 $live | int }}
  {{- $waits := contains `"pre-stop.sh"` (dig "spec" "template" dict $live | toJson) }}
  {{- if and (not $waits) (ge $size 3) (gt $ready 0) (lt $ready $size) }}
    {{- $advice := "wait until all are ready, or accept an outage with waitForQuorum=0" }}
    {{- fail (printf "only %d of %d pods are ready, and the installed pods do not wait for each other when they stop: %s" $ready $size $advice) }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
Fails if the command line of the pods would override a parameter, or if the Services and probes depend on its default.
Takes a dict with the parameter's `name` and `text`, the `source` for the message, and the context `root`.
*/}}
{{- define "quorate.checkFixedParameter" -}}
{{- $hasPeers := or (gt (int .root.Values.replicas) 1) (.root.Values.region | default dict).follow }}
{{- $announce := list "^0?$" "each pod announces its DNS name and port 6379, in the domain region.domain" }}
{{- $rules := dict
  "port" (list "^6379$" "clients use port 6379")
  "bind" (list `^(-?(\*|0\.0\.0\.0|::\*?)( +|$))+$` "the pods listen on all of their addresses")
  "listen" (list `^(0\.0\.0\.0|\[::\]):6379$` "the pods listen on port 6379 of all of their addresses")
  "http-port" (list "^(0|9379)$" "the probes use port 9379")
  "http-listen" (list `^$|^(0\.0\.0\.0|\[::\]|\$\(\w+\)|\[\$\(\w+\)\]):9379$` "the probes use port 9379 of the pod's address")
  "dir" (list "^/data/?$" "the volume is mounted at /data")
  "cluster-secret-file" (list "^/etc/quorate/secret/cluster-secret$" "use clusterSecret or existingSecret")
  "announce" $announce
  "cluster-announce-hostname" $announce
  "cluster-announce-port" (list "^(0|6379)$" (last $announce))
}}
{{- if $hasPeers }}
  {{- $_ := set $rules "join" (list "^$" "the pods join each other and the nodes in region.follow") }}
  {{- $_ := set $rules "cluster-port" (list "^(0|16379)$" "the pods join each other on port 16379") }}
{{- end }}
{{- with get $rules .name }}
  {{- if not (regexMatch (first .) $.text) }}
    {{- fail (printf "%s conflicts with the chart: %s" $.source (last .)) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Fails if `config`, `env` and the other values give a parameter different values. */}}
{{- define "quorate.checkParameters" -}}
{{- $config := include "quorate.config" . | fromJson }}
{{- $derived := include "quorate.derived" . | fromJson }}
{{- $password := include "quorate.text" .Values.password }}
{{- range $name, $given := $config }}
  {{- include "quorate.checkFixedParameter" (dict "name" $name "text" $given.text "source" (printf "config.%s" $given.key) "root" $) }}
  {{- with get $derived $name }}
    {{- if ne (eq $given.type "text" | ternary $given.text (lower $given.text)) (include "quorate.text" .value) }}
      {{- fail (printf "config.%s conflicts with %s, which sets it to %v: remove config.%s, and use %s" $given.key .from .value $given.key .from) }}
    {{- end }}
  {{- end }}
  {{- if and (eq $name "aclfile") $given.text }}
    {{- fail (printf "config.%s cannot be set: list the users in config.user, or set QUORATE_ACLFILE in env" $given.key) }}
  {{- end }}
  {{- if and (eq $name "requirepass") (or (not $password) (ne $given.text $password)) }}
    {{- fail (printf "config.%s would be replaced by the password in the Secret: use password or existingSecret" $given.key) }}
  {{- end }}
{{- end }}
{{- $users := (.Values.config | default dict).user | default list }}
{{- range $line := kindIs "slice" $users | ternary $users (list $users) }}
  {{- $isDefault := regexMatch `^\s*default(\s|$)` (toString $line) }}
  {{- if and $password $isDefault (not (or (contains (printf ">%s " $password) (printf "%s " $line)) (contains (sha256sum $password) $line))) }}
    {{- fail "config.user has a line for the user default, which would replace password: add that password to the line, or remove one" }}
  {{- end }}
  {{- if and $.Values.existingSecret $isDefault (not (regexMatch `\s([>#]|off(\s|$))` (toString $line))) }}
    {{- fail "config.user has a line for the user default, which would replace the password in existingSecret with none" }}
  {{- end }}
{{- end }}
{{- range $name, $variable := include "quorate.variables" . | fromJson }}
  {{- include "quorate.checkFixedParameter" (dict "name" $name "text" $variable.text "source" (printf "env %s" $variable.key) "root" $) }}
  {{- with get $config $name }}
    {{- /* The default of the chart may be overridden. */}}
    {{- if and (ne .text $variable.text) (not (and (eq $name "shutdown-drain") (eq .text "5"))) }}
      {{- fail (printf "env %s would replace config.%s: remove one" $variable.key .key) }}
    {{- end }}
  {{- end }}
  {{- with get $derived $name }}
    {{- if and (not .isDefault) (ne (include "quorate.text" .value) $variable.text) }}
      {{- fail (printf "env %s would replace %s: remove one" $variable.key .from) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
