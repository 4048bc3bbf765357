{{- $name := include "quorate.name" . }}
{{- $nodes := include "quorate.nodes" . }}
{{- $follow := (.Values.region | default dict).follow | default list }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  quorate.toml: |
    # Rendered from the values `config` and `tls`.
    {{- include "quorate.toml" . | trim | nindent 4 }}
  start.sh: |
    # Newer options are passed in the environment, which an older image ignores.
    set -eu
    {{- if or (include "quorate.rbac" .) (include "quorate.zoneLabel" .) }}
    {{- include "quorate.api" . | nindent 4 }}
    {{- end }}
    ordinal=${HOSTNAME##*-} replicas={{ int .Values.replicas }}
    export QUORATE_REJOIN=1
    # A generated value changes with every `helm template`, so it never replaces the one that the cluster has.
    export QUORATE_KEEP="cluster-secret{{ if not (include "quorate.hasPassword" .) }},requirepass{{ end }}${QUORATE_KEEP:+,$QUORATE_KEEP}"
    if [ "$ordinal" = "{{ if $follow }}none{{ else }}{{ include "quorate.text" .Values.founder }}{{ end }}" ]; then
      export QUORATE_BOOTSTRAP=1
      {{- if include "quorate.rbac" . }}
      # Pods that `kubectl scale` has added must confirm that they have no data, too.
      [ -d /data/log ] || actual=$(size)
      if [ ! -d /data/log ] && [ -z "$actual" ] && [ "$replicas" = 1 ] && [ -n "${KUBERNETES_SERVICE_HOST:-}" ]; then
        echo "the Kubernetes API does not tell whether there are other pods, so no cluster is created" >&2
        exit 1
      fi
      [ "${actual:-0}" -le "$replicas" ] || replicas=$actual
      {{- end }}
    fi
    {{- with include "quorate.zoneLabel" . }}
    # A pod from before zones.enabled has no NODE_HOST. A member that is given no zone keeps the one that it has.
    if [ -n "${NODE_HOST:-}" ]; then
      zone=$(api "api/v1/nodes/$NODE_HOST" | sed -n 's|.*"labels":{[^}]*"{{ replace "." "\\." . }}":"\([^"]*\)".*|\1|p')
      if [ -n "$zone" ]; then
        export QUORATE_ZONE="$zone"
      else
        echo "cannot read the label {{ . }} of the Kubernetes node $NODE_HOST" >&2
        [ -d /data/log ] || exit 1
      fi
    fi
    {{- end }}
    set --{{ range $follow }} --follow '{{ . }}'{{ end }}
    peer=0
    while [ "$peer" -lt "$replicas" ]; do
      [ "$peer" = "$ordinal" ] || set -- "$@" --join "{{ $name }}-$peer.{{ $nodes }}:6379"
      peer=$((peer + 1))
    done
    [ $# -gt 0 ] || [ -n "${QUORATE_BOOTSTRAP:-}" ] || export QUORATE_EXISTING=1
    # The file plain-bus records that this pod has run without TLS: its peers may still do so.
    {{- $cluster := include "quorate.tlsCluster" . }}
    {{- if not .Values.tls.enabled }}
    mkdir -p /data
    touch /data/plain-bus || true
    {{- else if eq $cluster "yes" }}
    rm -f /data/plain-bus
    {{- else if not $cluster }}
    [ ! -e /data/plain-bus ] || export QUORATE_TLS_CLUSTER="${QUORATE_TLS_CLUSTER:-both}"
    {{- end }}
    {{- with include "quorate.listen" . }}
    set -- "$@" --listen '{{ . }}'
    {{- else }}
    # [::] needs a kernel with IPv6, and also accepts IPv4 unless bindv6only is set. The oldest image cannot bind two addresses.
    case ${NODE_POD_IPS:-}/$(cat /proc/sys/net/ipv6/bindv6only 2>/dev/null || true) in
      *:*/1) set -- "$@" --set 'bind=0.0.0.0 ::' ;;
      *:*) set -- "$@" --listen '[::]:6379' ;;
      *) set -- "$@" --listen 0.0.0.0:6379 ;;
    esac
    {{- end }}
    exec quorate server --cluster-secret-file /etc/quorate/secret/cluster-secret --config /etc/quorate/quorate.toml \
      --announce "$HOSTNAME.{{ $nodes }}:6379" --data-dir /data "$@"
  {{- if include "quorate.rbac" . }}
  stop.sh: |
    # A pod that a scale-down deletes leaves the cluster. At size 0 all nodes stop and remain members.
    set -eu
    {{- include "quorate.api" . | nindent 4 }}
    replicas=$(size)
    if [ -n "$replicas" ] && [ "${HOSTNAME##*-}" -ge "$replicas" ]; then
      touch /data/leave
    fi
  {{- end }}
